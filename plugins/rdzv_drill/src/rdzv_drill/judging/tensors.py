"""Compares the tensors that no optimizer holds: buffers, frozen weights and averages."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from rdzv_drill.judging import findings
from rdzv_drill.judging.findings import Finding, Result, check
from rdzv_drill.judging.pairing import Replay
from rdzv_drill.probe.records import Held, Role

Survey = Sequence[Held]


def compare_tensors(replay: Replay) -> Iterator[Finding]:
    """A tensor counts if it changes in training or enters a step. A checkpoint that stays in memory does neither."""
    if surveys := replay.surveys:
        (was, now), (was_next, now_next) = surveys[0], surveys[-1]
        yield from _buffers(was, now)
        yield from _frozen(was, was_next, now)
        yield from _averages(was, was_next, now, now_next)


def _buffers(was: Survey, now: Survey) -> Iterator[Finding]:
    values = {(one.name, value) for one in now for value in (one.value, *one.earlier)}
    names, used = {one.name for one in now}, {one.name for one in now if one.is_used}
    for one in was:
        counts = (one.has_changed and one.name in names) or (one.is_used and one.name in used)
        is_same = any((one.name, value) in values for value in (one.value, *one.earlier))
        if counts and one.role is Role.BUFFER:
            yield check("buffers", is_same, f"{one.name} differs", findings.BUFFERS)
        elif counts and one.role is Role.CACHE and not is_same:
            yield Finding(part="buffers", result=Result.REMARK, detail=f"{one.name} is not persistent, and differs")


def _frozen(was: Survey, was_next: Survey, now: Survey) -> Iterator[Finding]:
    """A module that only one of these steps calls belongs to an evaluation."""
    before, after, loaded = (
        {(one.name, one.value) for one in survey if one.role is Role.COPY and one.is_used}
        for survey in (was, was_next, now)
    )
    names = dict(loaded)
    for name, value in sorted(before & after):
        if name in names:
            detail = f"{name} differs in a model that the step uses but does not train"
            yield check("frozen weights", (name, value) in loaded, detail, findings.FROZEN)


def _averages(was: Survey, was_next: Survey, now: Survey, now_next: Survey) -> Iterator[Finding]:
    """A value that the step replaces must be replaced again. If it only lies in memory, it was not loaded."""
    replaced, replaced_again, present = _replaced(was, was_next), _replaced(now, now_next), _copies(now)
    precision = max((one.epsilon for one in was if one.role is Role.TRAINED), default=0)
    for one in was:
        if one.role is not Role.COPY or one.is_snapshot:
            continue
        detail = f"weights that change without an optimizer, such as a moving average, differ: {one.name}"
        if one.value in replaced:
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
