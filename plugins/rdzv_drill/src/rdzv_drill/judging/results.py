"""Compares what a repeated step produces. That finds lost state of any kind, if it enters the step."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from functools import reduce
from itertools import pairwise
from operator import and_, or_
from statistics import median

from rdzv_drill.judging import findings
from rdzv_drill.judging.findings import Finding, Result, check
from rdzv_drill.judging.pairing import Replay, TensorSurvey
from rdzv_drill.judging.tensors import is_rounded
from rdzv_drill.probe import guesses
from rdzv_drill.probe.records import Role, TensorInfo, Update

PART = "step result"

MOST_TENSORS = 32
"""Of each role, at most this many tensors are compared."""

_FULL_PRECISION = 1e-6
"""The rounding error of float32 is below this, and that of half precision is above."""


def compare_movement(replay: Replay) -> Iterator[Finding]:
    """A weight that has moved in each of the last steps must move again, whatever the inputs are."""
    for was, now in replay.first_pairs_of_optimizers:
        all_old_masks = _masks_of_moved_weights(replay.history, was.optimizer)
        old_masks = all_old_masks[-guesses.STEADY_STEPS :]
        new_masks = _masks_of_moved_weights(replay.resumed, now.optimizer)
        if not old_masks or not new_masks:  # too few updates to see any weight move
            continue

        # A mask has one bit for each weight tensor, which is set if the update has changed that tensor.
        always_moved = reduce(and_, old_masks)  # in each of the last updates before the kill
        moved_again = reduce(or_, new_masks)  # in any update after the restart
        stuck = always_moved & ~moved_again
        if stuck:
            detail = f"{stuck.bit_count()} of the weight tensors of {was.kind} no longer change"
            yield Finding(part="learning", result=Result.NOT_RESTORED, detail=detail, remedy=findings.LEARNING)


def _masks_of_moved_weights(updates: Sequence[Update], optimizer: int) -> list[int]:
    """Return a mask for each update, with a bit for each weight that it has changed."""
    masks = []
    for update, following in pairwise(update for update in updates if update.optimizer == optimizer):
        # Only the next update of the same process shows what has moved. A skipped update moves nothing.
        if update.pid == following.pid and not update.is_skipped:
            masks.append(int(following.state.moved, 16))
    return masks


def compare_decay(replay: Replay) -> Iterator[Finding]:
    """Report a moving average of the weights whose decay differs after the restart.

    In a step, an average moves a share of the way to its weight, whatever the inputs and random numbers are. Each run's
    share is measured from its surveys: lists of all tensors before and after the step.
    """
    if len(replay.tensor_survey_pairs) < 2:
        return
    (before_first_run, before_repetition), (after_first_run, after_repetition) = replay.tensor_survey_pairs
    was = _share_moved(before_first_run, after_first_run)
    now = _share_moved(before_repetition, after_repetition)
    if was and now and not math.isclose(was, now, rel_tol=guesses.ROUGH_TOLERANCE):
        detail = f"the decay of an average of the weights is {1 - now:.4g}, and was {1 - was:.4g}"
        yield Finding(part=PART, result=Result.NOT_RESTORED, detail=detail, remedy=findings.RESULT)


def _share_moved(before: TensorSurvey, after: TensorSurvey) -> float | None:
    """Return the share of the way to the trained weights that their moving average has moved in a step.

    ``before`` and ``after`` list the tensors around that step, each with a few of its numbers. Return None if the
    weights that no optimizer trains (``Role.COPY``) do not behave like an average.
    """
    changed_before = _only_in(before, after)
    changed_after = _only_in(after, before)
    weights = [tensor for tensor in changed_after if tensor.role is Role.TRAINED]

    # Each number of an average moves from its old value towards the same number of a trained weight. Nothing links an
    # average to its weight, so take the weight with the nearest numbers.
    shares = []
    for average in _sample(Role.COPY, changed_after):
        old_numbers = _numbers_in(changed_before, average)
        targets = _nearest_numbers(average, weights)
        for old, new, target in zip(old_numbers, average.numbers, targets, strict=False):
            if target != old:
                shares.append((new - old) / (target - old))
    if len(shares) < guesses.FEWEST_NUMBERS_OF_AVERAGE:
        return None

    # The copies are an average only if more than half of their numbers have moved by the same share.
    usual = median(shares)
    agreeing = [share for share in shares if math.isclose(share, usual, rel_tol=guesses.EXACT_TOLERANCE)]
    return usual if len(agreeing) > len(shares) / 2 else None


def is_repeatable(replay: Replay) -> bool:
    """Whether the first repeated step has the inputs and the random numbers of its first run."""
    if not replay.pairs:
        return False
    first_step = replay.pairs[0][0].step
    generators = _drawn_in_each_step_after(first_step, replay)
    return all(_has_same_conditions(was, now, generators) for was, now in replay.pairs if was.step == first_step)


def _drawn_in_each_step_after(first_step: int, replay: Replay) -> set[str]:
    """Return the random generators that each later step uses outside the model, as for augmentation.

    This looks at the repeated steps as they ran before the kill. A generator that only some steps use serves an
    evaluation, or the start of a data loader.
    """
    first_runs = [was for was, _ in replay.pairs]
    steps = {update.step for update in first_runs if update.step > first_step}

    # If the kill came before the last optimizer's update, the last step shows only some of its generators. Leave that
    # step out, unless it is the only one. Optimizers are numbered from 1.
    optimizer_count = len(replay.first_pairs_of_optimizers)
    is_last_step_incomplete = first_runs[-1].optimizer < optimizer_count
    if is_last_step_incomplete and len(steps) > 1:
        steps.remove(max(steps))

    steps_by_generator: dict[str, set[int]] = defaultdict(set)
    for update in first_runs:
        if update.step in steps:
            for generator in update.batch.drawn:
                steps_by_generator[generator].add(update.step)
    return {generator for generator, drawn_in in steps_by_generator.items() if drawn_in == steps}


def _has_same_conditions(was: Update, now: Update, generators: set[str]) -> bool:
    """Whether two updates have the same data and random numbers. ``generators`` are those used outside the model."""
    if was.is_skipped != now.is_skipped:  # the gradient scaler has skipped only one of them
        return False
    old, new = was.batch, now.batch

    # Compare the inputs from the end, because a script may first warm up with a batch of its own. Ignore an input that
    # is the output of an earlier torch.nn.Module (``is_computed``): it may differ by rounding.
    for old_input, new_input in zip(reversed(old.inputs), reversed(new.inputs), strict=False):
        if old_input != new_input and not old_input.is_computed:
            return False

    # Each data loader that has served both updates must have delivered the same tensors (``parts``).
    for loader, delivery in old.deliveries.items():
        repeated = new.deliveries.get(loader)
        if repeated is not None and repeated.parts != delivery.parts:
            return False

    # Only the generators that the step uses, inside or outside the model, must have the same state.
    used_generators = {*old.spent, *generators}
    return all(old.random.get(name) == new.random.get(name) for name in used_generators)


def compare_result(replay: Replay, tolerance: float = guesses.EXACT_TOLERANCE) -> Iterator[Finding]:
    """Check that the first repeated step changes the weights and their averages as it did before the kill.

    It compares a few numbers of some tensors. They come from surveys: lists of all tensors, made before and after the
    step in both runs.
    """
    if len(replay.tensor_survey_pairs) < 2:  # it takes the surveys from before and after the step
        return
    (before, _), (after, after_repetition) = replay.tensor_survey_pairs
    changed_before = _only_in(before, after)
    changed_after = _only_in(after, before)

    for role, what in ((Role.TRAINED, "the weights"), (Role.COPY, "an average of the weights")):
        votes: list[bool] = []  # for each number: whether the repetition has changed it as the first run did
        for tensor in _sample(role, changed_after):
            votes += _votes(tensor, changed_before, after_repetition, tolerance)
        if votes:
            # Half of the numbers are enough. Some differ even after a correct resume, because Adam turns the rounding
            # error of a zero gradient into a full step.
            is_same = votes.count(True) >= votes.count(False)
            first_run, _ = replay.pairs[0]
            detail = f"step {first_run.step} changes {what} differently, although its inputs are the same"
            yield check(PART, is_same, detail, findings.RESULT)


def _votes(
    result: TensorInfo, before: TensorSurvey, after_repetition: TensorSurvey, tolerance: float
) -> Iterator[bool]:
    """Yield for each recorded number of a tensor that the step has changed whether the repeated step gives it too.

    ``result`` is the tensor after the first run of the step. ``before`` lists all tensors before that run.
    ``tolerance`` is a share of the change.
    """
    # Ignore a weight of a called module that has changed only by rounding. It is a frozen weight into which an adapter
    # was merged and taken out again.
    if result.is_used and is_rounded(result, before):
        return

    is_exact = result.is_on_cpu and result.epsilon < _FULL_PRECISION  # epsilon is the rounding error of its dtype
    if not is_exact:  # rounding has a larger effect on a GPU and in half precision
        tolerance = guesses.ROUGH_TOLERANCE

    old_numbers = _numbers_in(before, result)
    repeated_numbers = _numbers_in(after_repetition, result)
    for old, new, repeated in zip(old_numbers, result.numbers, repeated_numbers, strict=False):
        if old != new:
            rounding = result.epsilon * abs(new)
            allowed_difference = tolerance * abs(new - old) + rounding
            yield abs(repeated - new) <= allowed_difference


def _only_in(survey: TensorSurvey, other: TensorSurvey) -> list[TensorInfo]:
    """Return the tensors whose values are more frequent in ``survey`` than in ``other``.

    Values are counted, so that a tensor is found even if an unchanged clone of it lies in both surveys.
    """
    surplus = _count_values(survey) - _count_values(other)
    return [tensor for tensor in survey if (tensor.role, tensor.value) in surplus]


def _count_values(survey: TensorSurvey) -> Counter[tuple[Role, str]]:
    return Counter((tensor.role, tensor.value) for tensor in survey)


def _sample(role: Role, survey: TensorSurvey) -> list[TensorInfo]:
    """Return tensors from all over the model, without plain copies of the trained weights."""
    tensors = [tensor for tensor in survey if tensor.role is role and not tensor.is_snapshot]
    stride = len(tensors) // MOST_TENSORS + 1
    return tensors[::stride]


def _numbers_in(survey: TensorSurvey, tensor: TensorInfo) -> tuple[float, ...]:
    """Return the numbers that a tensor has in another survey. Names are not unique, so the nearest numbers decide."""
    namesakes = [other for other in survey if other.name == tensor.name and other.role is tensor.role]
    return _nearest_numbers(tensor, namesakes)


def _nearest_numbers(tensor: TensorInfo, others: TensorSurvey) -> tuple[float, ...]:
    candidates = (other.numbers for other in others if len(other.numbers) == len(tensor.numbers))
    return min(candidates, key=lambda numbers: math.dist(numbers, tensor.numbers), default=())
