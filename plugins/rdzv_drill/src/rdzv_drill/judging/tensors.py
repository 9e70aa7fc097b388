"""Compares the tensors that no optimizer holds: buffers, frozen weights and averages."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from rdzv_drill.judging import findings
from rdzv_drill.judging.findings import Finding, Remedy, Result, check
from rdzv_drill.judging.pairing import Replay
from rdzv_drill.probe.records import Held, Role

Survey = Sequence[Held]


def compare_tensors(replay: Replay, has_effect: bool | None) -> Iterator[Finding]:
    """``has_effect`` says whether the repeated step has a different result. It is None if that is not known."""
    if surveys := replay.surveys:
        (was, now), (was_next, now_next) = surveys[0], surveys[-1]
        yield from _buffers(was, now, has_effect)
        yield from _frozen(was, was_next, now, has_effect)
        yield from _averages(was, was_next, now, now_next)


def is_rounded(held: Held, survey: Survey) -> bool:
    """Whether a survey has this tensor apart from rounding, as after an adapter was merged and taken out again."""
    limit = 4 * held.epsilon * math.hypot(*held.numbers)
    alike = (one.numbers for one in survey if one.name == held.name and len(one.numbers) == len(held.numbers))
    return any(math.dist(numbers, held.numbers) < limit for numbers in alike)


def _difference(part: str, held: Held, has_effect: bool | None, remedy: Remedy) -> Finding:
    if has_effect:
        return check(part, False, f"{held.full_name} differs", remedy)
    if has_effect is None:
        detail = f"{held.full_name} differs, and the step result could not show whether that matters"
        return Finding(part=part, result=Result.UNKNOWN, detail=detail, remedy=findings.RANDOM)
    return Finding(part=part, result=Result.REMARK, detail=f"{held.full_name} differs, but the drill saw no effect")


def _buffers(was: Survey, now: Survey, has_effect: bool | None) -> Iterator[Finding]:
    """A buffer counts if it changes in training or enters a step. A checkpoint that stays in memory does neither."""
    values = {(one.name, value) for one in now for value in (one.value, *one.earlier)}
    names, used = {one.name for one in now}, {one.name for one in now if one.is_used}
    for one in was:
        effects = {Role.STATISTICS: True, Role.BUFFER: one.is_used and has_effect, Role.CACHE: False}
        if one.role in effects and ((one.has_changed and one.name in names) or (one.is_used and one.name in used)):
            if not any((one.name, value) in values for value in (one.value, *one.earlier)):
                yield _difference("buffers", one, not is_rounded(one, now) and effects[one.role], findings.BUFFERS)
            elif one.role is not Role.CACHE:
                yield Finding(part="buffers", result=Result.RESTORED)


def _frozen(was: Survey, was_next: Survey, now: Survey, has_effect: bool | None) -> Iterator[Finding]:
    """A module that only one of these steps calls belongs to an evaluation."""
    kept, loaded = {(one.name, one.value, one.is_used) for one in was_next}, defaultdict(list)
    for one in (one for one in now if one.role is Role.COPY):
        loaded[one.name, one.is_used].append(one)
    for one in (one for one in was if one.role is Role.COPY and (one.name, one.value, one.is_used) in kept):
        others = loaded[one.name, True] + loaded[one.name, False] * (not one.is_used)
        if any(other.value == one.value for other in others):
            if one.is_used:
                yield Finding(part="frozen weights", result=Result.RESTORED)
        elif others and (one.is_used or ("." in one.name and not one.has_changed)):
            # A reference that was copied after the load needs no further evidence.
            is_trained_now = any(other.is_snapshot and other.full_name == one.full_name for other in others)
            effect = True if has_effect is None and is_trained_now else has_effect
            is_suspect = one.is_used and (is_trained_now or not is_rounded(one, others))
            yield _difference("frozen weights", one, is_suspect and effect, findings.FROZEN)


def _averages(was: Survey, was_next: Survey, now: Survey, now_next: Survey) -> Iterator[Finding]:
    """A value that the step replaces must be replaced again. If it only lies in memory, it was not loaded."""
    replaced, replaced_again, present = _replaced(was, was_next), _replaced(now, now_next), _copies(now)
    precision = max((one.epsilon for one in was if one.role is Role.TRAINED), default=0)
    for one in was:
        if one.role is not Role.COPY or one.is_snapshot:
            continue
        detail = f"weights that change without an optimizer, such as a moving average, differ: {one.full_name}"
        may_be_merged = one.is_used if one.value in replaced else one.has_changed
        if may_be_merged and one.value not in present and is_rounded(one, now):
            yield _difference("model copies", one, False, findings.COPIES)
        elif one.value in replaced:
            # Rounding may keep some tensors from moving.
            is_same = one.value in present and not replaced.isdisjoint(replaced_again)
            yield check("model copies", is_same, detail, findings.COPIES)
        elif one.has_changed and one.epsilon <= precision:  # with less precision, it is a cast for an evaluation
            yield check("model copies", one.value in present, detail, findings.COPIES)


def _copies(survey: Survey) -> Counter[str]:
    return Counter(one.value for one in survey if one.role is Role.COPY)


def _replaced(before: Survey, after: Survey) -> set[str]:
    old, new = _copies(before), _copies(after)
    return set(old - new) if new - old else set()
