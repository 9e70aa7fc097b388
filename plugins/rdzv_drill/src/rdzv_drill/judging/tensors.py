"""Compares the tensors that no optimizer holds: buffers, frozen weights and averages.

A *survey* lists all tensors of the process before a step. ``was`` is the survey of the step's first run, and ``now``
that of its repetition. A *copy* is a weight that no optimizer trains, and a *snapshot* is a copy with a value that the
optimizer has had. A tensor *is used* if its module was called in the step. Names of tensors are not unique.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator

from rdzv_drill.judging import findings
from rdzv_drill.judging.findings import Finding, Remedy, Result, check
from rdzv_drill.judging.pairing import Replay, Survey
from rdzv_drill.probe import guesses
from rdzv_drill.probe.records import Role, TensorInfo


def compare_tensors(replay: Replay, has_effect: bool | None) -> Iterator[Finding]:
    """``has_effect`` says whether the repeated step has a different result. It is None if that is not known."""
    surveys = replay.surveys
    if not surveys:
        return
    was, now = surveys[0]
    was_next, now_next = surveys[-1]
    yield from _compare_buffers(was, now, has_effect)
    yield from _compare_frozen_weights(was, was_next, now, has_effect)
    yield from _compare_averages(was, was_next, now, now_next)


def is_rounded(tensor: TensorInfo, survey: Survey) -> bool:
    """Whether a survey has this tensor apart from rounding, as after an adapter was merged and taken out again."""
    limit = guesses.ROUNDING_ERRORS * tensor.epsilon * math.hypot(*tensor.numbers)
    namesakes = (other for other in survey if other.name == tensor.name and len(other.numbers) == len(tensor.numbers))
    return any(math.dist(other.numbers, tensor.numbers) < limit for other in namesakes)


def _difference(part: str, tensor: TensorInfo, has_effect: bool | None, remedy: Remedy) -> Finding:
    """A tensor that differs is a fault only if that has an effect."""
    if has_effect:
        return check(part, False, f"{tensor.full_name} differs", remedy)
    if has_effect is None:
        detail = f"{tensor.full_name} differs, and the step result could not show whether that matters"
        return Finding(part=part, result=Result.UNKNOWN, detail=detail, remedy=findings.RANDOM)
    return Finding(part=part, result=Result.REMARK, detail=f"{tensor.full_name} differs, but the drill saw no effect")


def _compare_buffers(was: Survey, now: Survey, has_effect: bool | None) -> Iterator[Finding]:
    values_now = {(tensor.name, value) for tensor in now for value in _values_of(tensor)}
    names_now = {tensor.name for tensor in now}
    used_now = {tensor.name for tensor in now if tensor.is_used}

    for buffer in was:
        if buffer.role not in (Role.STATISTICS, Role.BUFFER, Role.CACHE):
            continue

        # A buffer counts if it changes in training or enters a step. A checkpoint that stays in memory does neither.
        changes_in_training = buffer.has_changed and buffer.name in names_now
        enters_step = buffer.is_used and buffer.name in used_now
        if not changes_in_training and not enters_step:
            continue

        is_same = any((buffer.name, value) in values_now for value in _values_of(buffer))
        if not is_same:
            yield _difference("buffers", buffer, _effect_of_buffer(buffer, now, has_effect), findings.BUFFERS)
        elif buffer.role is not Role.CACHE:  # no checkpoint has a cache, so it was not "restored"
            yield Finding(part="buffers", result=Result.RESTORED)


def _values_of(buffer: TensorInfo) -> tuple[str, ...]:
    """The forward pass may change a buffer, and differently after dropout. So its earlier values count too."""
    return buffer.value, *buffer.earlier


def _effect_of_buffer(buffer: TensorInfo, now: Survey, has_effect: bool | None) -> bool | None:
    """Whether it matters that this buffer differs. None if that is not known."""
    if is_rounded(buffer, now):
        return False
    if buffer.role is Role.STATISTICS:  # no step reads them, but the trained model does
        return True
    if buffer.role is Role.CACHE:  # its module keeps it out of state_dict()
        return False
    return has_effect if buffer.is_used else False


def _compare_frozen_weights(was: Survey, was_next: Survey, now: Survey, has_effect: bool | None) -> Iterator[Finding]:
    # A frozen weight is the same in the next step. A module that only one of the steps calls belongs to an evaluation.
    in_next_step = {(tensor.name, tensor.value, tensor.is_used) for tensor in was_next}
    frozen = [copy for copy in _copies(was) if (copy.name, copy.value, copy.is_used) in in_next_step]

    loaded = defaultdict(list)
    for copy in _copies(now):
        loaded[copy.name, copy.is_used].append(copy)

    for weight in frozen:
        # A weight that was used must be used again. It is not enough that its value lies in memory.
        counterparts = loaded[weight.name, True]
        if not weight.is_used:
            counterparts = counterparts + loaded[weight.name, False]
        if not counterparts:
            continue

        if any(other.value == weight.value for other in counterparts):
            if weight.is_used:
                yield Finding(part="frozen weights", result=Result.RESTORED)
            continue

        # An unused copy that changes may be an average, which has its own comparison.
        is_in_module = "." in weight.name
        if weight.is_used or (is_in_module and not weight.has_changed):
            effect = _effect_of_frozen_weight(weight, counterparts, has_effect)
            yield _difference("frozen weights", weight, effect, findings.FROZEN)


def _effect_of_frozen_weight(weight: TensorInfo, counterparts: Survey, has_effect: bool | None) -> bool | None:
    """Whether it matters that this weight differs. None if that is not known."""
    if not weight.is_used:
        return False

    # A reference model that was copied after the load needs no further evidence.
    has_trained_value_now = any(other.is_snapshot and other.full_name == weight.full_name for other in counterparts)
    if has_trained_value_now:
        return True if has_effect is None else has_effect

    return False if is_rounded(weight, counterparts) else has_effect


def _compare_averages(was: Survey, was_next: Survey, now: Survey, now_next: Survey) -> Iterator[Finding]:
    replaced = _replaced_values(was, was_next)
    replaced_again = _replaced_values(now, now_next)
    values_now = _count_values(now)
    trained_epsilon = max((tensor.epsilon for tensor in was if tensor.role is Role.TRAINED), default=0)

    for copy in _copies(was):
        if copy.is_snapshot:  # a plain copy of the trained weights needs no checkpoint
            continue
        detail = f"weights that change without an optimizer, such as a moving average, differ: {copy.full_name}"
        is_present = copy.value in values_now
        is_replaced_by_step = copy.value in replaced

        # A frozen weight also changes, by rounding, if an adapter is merged into it and taken out again.
        may_be_merged = copy.is_used if is_replaced_by_step else copy.has_changed
        if may_be_merged and not is_present and is_rounded(copy, now):
            yield _difference("model copies", copy, False, findings.COPIES)
        elif is_replaced_by_step:
            # The repeated step must replace such values again. If they only lie in memory, they were not loaded.
            # One is enough, because rounding may keep some tensors from moving.
            is_updated_again = not replaced.isdisjoint(replaced_again)
            yield check("model copies", is_present and is_updated_again, detail, findings.COPIES)
        elif copy.has_changed and copy.epsilon <= trained_epsilon:
            # An average that rarely changes. With less precision than the weights, it is a cast for an evaluation.
            yield check("model copies", is_present, detail, findings.COPIES)


def _copies(survey: Survey) -> list[TensorInfo]:
    return [tensor for tensor in survey if tensor.role is Role.COPY]


def _count_values(survey: Survey) -> Counter[str]:
    return Counter(copy.value for copy in _copies(survey))


def _replaced_values(before: Survey, after: Survey) -> set[str]:
    """Return the values of copies that a step has replaced. If no new value has come, the copies were only freed."""
    old = _count_values(before)
    new = _count_values(after)
    return set(old - new) if new - old else set()
