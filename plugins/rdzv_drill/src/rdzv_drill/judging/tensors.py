"""Compares the tensors that no optimizer holds: buffers, frozen weights and averages.

A survey lists a process's tensors. The first run of a step came before the kill, and its repetition after the restart.

A *snapshot* is a copy with a value that the optimizer has had. A tensor *is used* if its module was called in the step.
Names of tensors are not unique.

``has_effect`` has three values. True: the repeated step has another result, so a tensor that differs is a fault.
False: no effect was seen, so the difference is only a remark. None: the results cannot tell, so it stays open.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator

from rdzv_drill.judging import findings
from rdzv_drill.judging.findings import Finding, Remedy, Result, check
from rdzv_drill.judging.pairing import Replay, TensorSurvey
from rdzv_drill.probe import guesses
from rdzv_drill.probe.records import Role, TensorInfo


def compare_tensors(replay: Replay, has_effect: bool | None) -> Iterator[Finding]:
    """Check that the restart has restored buffers, frozen weights and moving averages.

    ``has_effect`` says whether the repeated step has a different result. It is None if that is not known.
    """
    surveys = replay.tensor_survey_pairs
    if not surveys:  # only rank 0 makes surveys
        return
    before_first_run, before_repetition = surveys[0]
    after_first_run, after_repetition = surveys[-1]  # the same surveys again if the next step has none
    yield from _compare_buffers(before_first_run, before_repetition, has_effect)
    yield from _compare_frozen_weights(before_first_run, after_first_run, before_repetition, has_effect)
    yield from _compare_averages(before_first_run, after_first_run, before_repetition, after_repetition)


def is_rounded(tensor: TensorInfo, survey: TensorSurvey) -> bool:
    """Whether a survey has this tensor apart from rounding, as after an adapter was merged and taken out again."""
    limit = guesses.ROUNDING_ERRORS * tensor.epsilon * math.hypot(*tensor.numbers)
    namesakes = (other for other in survey if other.name == tensor.name and len(other.numbers) == len(tensor.numbers))
    return any(math.dist(other.numbers, tensor.numbers) < limit for other in namesakes)


def _judge_difference(part: str, tensor: TensorInfo, has_effect: bool | None, remedy: Remedy) -> Finding:
    """A tensor that differs is a fault only if that has an effect."""
    if has_effect:
        return check(part, is_same=False, detail=f"{tensor.full_name} differs", remedy=remedy)
    if has_effect is None:
        detail = f"{tensor.full_name} differs, and the step result could not show whether that matters"
        return Finding(part=part, result=Result.UNKNOWN, detail=detail, remedy=findings.RANDOM)
    return Finding(part=part, result=Result.REMARK, detail=f"{tensor.full_name} differs, but the drill saw no effect")


def _compare_buffers(
    before_first_run: TensorSurvey, before_repetition: TensorSurvey, has_effect: bool | None
) -> Iterator[Finding]:
    """Check that the buffers that matter to the training have the same values after the restart.

    ``has_effect`` says whether the repeated step has a different result; None if that is not known.
    """
    values_now = {(tensor.name, value) for tensor in before_repetition for value in _values_of(tensor)}
    names_now = {tensor.name for tensor in before_repetition}
    used_now = {tensor.name for tensor in before_repetition if tensor.is_used}

    for buffer in before_first_run:
        is_buffer = buffer.role in (Role.STATISTICS, Role.BUFFER, Role.CACHE)  # a survey also lists weights
        if not is_buffer:
            continue

        # Skip a buffer that neither changes in training nor enters a step, such as one of a checkpoint that the script
        # has kept in memory.
        changes_in_training = buffer.has_changed and buffer.name in names_now
        enters_step = buffer.is_used and buffer.name in used_now
        if not changes_in_training and not enters_step:
            continue

        is_same = any((buffer.name, value) in values_now for value in _values_of(buffer))
        if not is_same:
            effect = _effect_of_buffer(buffer, before_repetition, has_effect)
            yield _judge_difference("buffers", buffer, effect, findings.BUFFERS)
        elif buffer.role is not Role.CACHE:  # a cache is not in state_dict(), so the report must not call it restored
            yield Finding(part="buffers", result=Result.RESTORED)


def _values_of(buffer: TensorInfo) -> tuple[str, ...]:
    """The forward pass may change a buffer, and differently after dropout. So its earlier values count too."""
    return buffer.value, *buffer.earlier


def _effect_of_buffer(buffer: TensorInfo, before_repetition: TensorSurvey, has_effect: bool | None) -> bool | None:
    """Whether it matters that this buffer differs after the restart. None if that is not known.

    A mere rounding error does not matter. For an ordinary buffer whose module was called, ``has_effect`` decides:
    whether the repeated step has a different result.
    """
    if is_rounded(buffer, before_repetition):
        return False
    if buffer.role is Role.STATISTICS:  # such as BatchNorm's: no training step reads them, but the final model does
        return True
    if buffer.role is Role.CACHE:  # its module keeps it out of state_dict()
        return False
    return has_effect if buffer.is_used else False


def _compare_frozen_weights(
    before_first_run: TensorSurvey,
    after_first_run: TensorSurvey,
    before_repetition: TensorSurvey,
    has_effect: bool | None,
) -> Iterator[Finding]:
    """Check that the restart has restored the weights that training does not change, such as a reference model's.

    A copy is a weight that no optimizer trains. ``has_effect`` says whether the repeated step has a different result;
    None if that is not known.
    """
    # A copy is frozen if the next step has the same value. Both steps must also agree on whether it is used: a module
    # that only one of them calls belongs to an evaluation.
    in_next_step = {(tensor.name, tensor.value, tensor.is_used) for tensor in after_first_run}
    frozen = [copy for copy in _copies(before_first_run) if (copy.name, copy.value, copy.is_used) in in_next_step]

    used_now: dict[str, list[TensorInfo]] = defaultdict(list)
    unused_now: dict[str, list[TensorInfo]] = defaultdict(list)
    for copy in _copies(before_repetition):
        by_name = used_now if copy.is_used else unused_now
        by_name[copy.name].append(copy)

    for weight in frozen:
        # If the first run has used the weight, only weights that the repetition uses can stand for it. It is not enough
        # that the right value lies somewhere in memory.
        counterparts = used_now[weight.name]
        if not weight.is_used:
            counterparts = counterparts + unused_now[weight.name]
        if not counterparts:  # the repetition has no such weight, so there is nothing to compare
            continue

        if any(other.value == weight.value for other in counterparts):
            if weight.is_used:  # an unused weight may belong to a checkpoint in memory, and then proves nothing
                yield Finding(part="frozen weights", result=Result.RESTORED)
            continue

        # The weight differs. If it is unused, report it only if it belongs to a module and has never changed.
        # Otherwise it may be a moving average, which _compare_averages() judges.
        is_in_module = "." in weight.name  # such names have the form "Linear.weight"
        is_surely_no_average = is_in_module and not weight.has_changed
        if weight.is_used or is_surely_no_average:
            effect = _effect_of_frozen_weight(weight, counterparts, has_effect)
            yield _judge_difference("frozen weights", weight, effect, findings.FROZEN)


def _effect_of_frozen_weight(weight: TensorInfo, counterparts: TensorSurvey, has_effect: bool | None) -> bool | None:
    """Whether it matters that this frozen weight differs after the restart. None if that is not known.

    ``counterparts`` are the restarted job's weights that may stand for it. ``has_effect`` says whether the repeated
    step has a different result.
    """
    if not weight.is_used:
        return False

    # If the weight now has a value of the trained model, the script has copied its reference model after the load.
    # That is a fault, unless the result of the step is known to be the same.
    at_same_place = [other for other in counterparts if other.full_name == weight.full_name]
    has_trained_value_now = any(other.is_snapshot for other in at_same_place)
    if has_trained_value_now:
        return True if has_effect is None else has_effect

    return False if is_rounded(weight, counterparts) else has_effect


def _compare_averages(
    before_first_run: TensorSurvey,
    after_first_run: TensorSurvey,
    before_repetition: TensorSurvey,
    after_repetition: TensorSurvey,
) -> Iterator[Finding]:
    """Yield a finding for each copy that changes during the training, such as a moving average."""
    replaced_in_first_run = _replaced_values(before_first_run, after_first_run)
    replaced_in_repetition = _replaced_values(before_repetition, after_repetition)
    values_now = _count_values(before_repetition)
    trained_epsilon = max((tensor.epsilon for tensor in before_first_run if tensor.role is Role.TRAINED), default=0)

    for copy in _copies(before_first_run):
        if copy.is_snapshot:  # a plain copy of the trained weights needs no checkpoint
            continue
        detail = f"weights that change without an optimizer, such as a moving average, differ: {copy.full_name}"
        has_same_value_now = copy.value in values_now
        is_replaced_by_step = copy.value in replaced_in_first_run

        # A frozen weight also changes a little if an adapter is merged into it and taken out again. It then differs in
        # the repetition only by rounding, which is no fault.
        if is_replaced_by_step:
            may_be_merged = copy.is_used
        else:
            may_be_merged = copy.has_changed  # in an earlier step
        may_differ_by_merge = may_be_merged and not has_same_value_now
        if may_differ_by_merge and is_rounded(copy, before_repetition):
            yield _judge_difference("model copies", copy, has_effect=False, remedy=findings.COPIES)
        elif is_replaced_by_step:
            # The step has updated this average, so the repetition must update the same values. Otherwise they only lie
            # in memory, and were not loaded. One updated tensor is enough: rounding may keep others from moving.
            is_updated_again = bool(replaced_in_first_run & replaced_in_repetition)
            yield check("model copies", has_same_value_now and is_updated_again, detail, findings.COPIES)
        elif copy.has_changed and copy.epsilon <= trained_epsilon:
            # This average has changed in an earlier step, but not in this one. A copy with less precision than the
            # trained weights does not get here: it is a cast for an evaluation.
            yield check("model copies", has_same_value_now, detail, findings.COPIES)


def _copies(survey: TensorSurvey) -> list[TensorInfo]:
    return [tensor for tensor in survey if tensor.role is Role.COPY]


def _count_values(survey: TensorSurvey) -> Counter[str]:
    return Counter(copy.value for copy in _copies(survey))


def _replaced_values(before: TensorSurvey, after: TensorSurvey) -> set[str]:
    """Return the values of copies that a step has replaced. If no new value has come, the copies were only freed."""
    old = _count_values(before)
    new = _count_values(after)
    return set(old - new) if new - old else set()
