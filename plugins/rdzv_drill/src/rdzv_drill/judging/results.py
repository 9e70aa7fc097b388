"""Compares what a repeated step produces. That finds lost state of any kind, if it enters the step."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import reduce
from itertools import pairwise
from operator import and_, or_
from statistics import median

from rdzv_drill.judging import findings
from rdzv_drill.judging.findings import Finding, Result, check
from rdzv_drill.judging.pairing import Replay
from rdzv_drill.judging.tensors import is_rounded
from rdzv_drill.probe.records import Held, Role, Update

PART = "step result"

EXACT, ROUGH = 0.01, 0.1
"""The share of its change by which a number may differ: in full precision on a CPU, and otherwise."""

MOST_TENSORS = 32
STEADY_STEPS = 10


def compare_movement(replay: Replay) -> Iterator[Finding]:
    """A weight that has moved in each of the last steps must move again, whatever the inputs are."""
    for was, now in replay.loaded:
        before, after = _moves(replay.history, was.optimizer)[-STEADY_STEPS:], _moves(replay.resumed, now.optimizer)
        if before and after and (stuck := reduce(and_, before) & ~reduce(or_, after)):
            detail = f"{stuck.bit_count()} of the weight tensors of {was.kind} no longer change"
            yield Finding(part="learning", result=Result.NOT_RESTORED, detail=detail, remedy=findings.LEARNING)


def _moves(updates: Sequence[Update], optimizer: int) -> list[int]:
    steps = pairwise(one for one in updates if one.optimizer == optimizer)
    return [int(after.state.moved, 16) for one, after in steps if one.pid == after.pid and not one.is_skipped]


def compare_decay(replay: Replay) -> Iterator[Finding]:
    """An average moves a share of the way to its weight. That share depends on no input and no random number."""
    if len(replay.surveys) == 2:
        was, now = (_share(*surveys) for surveys in zip(*replay.surveys, strict=True))
        if was and now and not math.isclose(was, now, rel_tol=ROUGH):
            detail = f"the decay of an average of the weights is {1 - now:.4g}, and was {1 - was:.4g}"
            yield Finding(part=PART, result=Result.NOT_RESTORED, detail=detail, remedy=findings.RESULT)


def _share(before: Sequence[Held], after: Sequence[Held]) -> float | None:
    """Return None unless most numbers have moved by the same share."""
    before, after = _only_in(before, after), _only_in(after, before)
    shares = []
    for average in _sample(Role.COPY, after):
        weight = _nearest(average, [one for one in after if one.role is Role.TRAINED])
        numbers = zip(_same_in(before, average), average.numbers, weight, strict=False)
        shares += [(new - old) / (target - old) for old, new, target in numbers if target != old]
    usual = median(shares or [0.0])
    return usual if 2 * sum(math.isclose(one, usual, rel_tol=EXACT) for one in shares) > len(shares) > 4 else None


def is_repeatable(replay: Replay) -> bool:
    """Whether the first repeated step has the inputs and the random numbers of its first run."""
    if not replay.pairs:
        return False
    step = replay.pairs[0][0].step
    # What only some steps draw outside the model belongs to an evaluation, or to the start of a loader.
    later = {was.step for was, _ in replay.pairs if was.step > step}
    if replay.pairs[-1][0].optimizer < len(replay.loaded) and len(later) > 1:
        later.remove(max(later))  # the kill came before the other optimizers
    draws = {(was.step, name) for was, _ in replay.pairs if was.step in later for name in was.batch.drawn}
    drawn = {name for _, name in draws if all((one, name) in draws for one in later)}
    return all(_is_alike(was, now, drawn) for was, now in replay.pairs if was.step == step)


def _is_alike(was: Update, now: Update, drawn: set[str]) -> bool:
    old, new = was.batch, now.batch
    inputs = zip(reversed(old.inputs), reversed(new.inputs), strict=False)
    return (
        was.is_skipped == now.is_skipped
        and all(one == other or one.is_computed for one, other in inputs)
        and all(one.parts == new.deliveries.get(name, one).parts for name, one in old.deliveries.items())
        and all(old.random.get(name) == new.random.get(name) for name in (*old.spent, *drawn))
    )


def compare_result(replay: Replay, exact: float = EXACT) -> Iterator[Finding]:
    """Most numbers must agree, not all: Adam turns the rounding error of a zero gradient into a full step."""
    if len(replay.surveys) < 2:
        return
    (before, _), (after, again) = replay.surveys
    before, after = _only_in(before, after), _only_in(after, before)
    for role, what in ((Role.TRAINED, "the weights"), (Role.COPY, "an average of the weights")):
        if votes := [vote for one in _sample(role, after) for vote in _votes(one, before, again, exact)]:
            detail = f"step {replay.pairs[0][0].step} changes {what} differently, although its inputs are the same"
            yield check(PART, 2 * sum(votes) >= len(votes), detail, findings.RESULT)


def _votes(result: Held, before: Sequence[Held], again: Sequence[Held], exact: float) -> Iterator[bool]:
    """Yield for each number that the step has changed whether the repeated step agrees."""
    if result.is_used and is_rounded(result, before):  # a frozen weight, after a merge
        return
    share = exact if result.is_on_cpu and result.epsilon < 1e-6 else ROUGH
    for old, new, repeated in zip(_same_in(before, result), result.numbers, _same_in(again, result), strict=False):
        if old != new:
            yield abs(repeated - new) <= share * abs(new - old) + result.epsilon * abs(new)


def _only_in(survey: Sequence[Held], other: Sequence[Held]) -> list[Held]:
    """Return the tensors whose values the other survey lacks. A copy that lies in both hides none."""
    surplus = Counter((one.role, one.value) for one in survey) - Counter((one.role, one.value) for one in other)
    return [one for one in survey if (one.role, one.value) in surplus]


def _sample(role: Role, survey: Sequence[Held]) -> list[Held]:
    tensors = [one for one in survey if one.role is role and not one.is_snapshot]
    return tensors[:: len(tensors) // MOST_TENSORS + 1]


def _same_in(survey: Sequence[Held], held: Held) -> tuple[float, ...]:
    """Names are not unique, so a tensor is known again by its numbers."""
    return _nearest(held, [one for one in survey if (one.name, one.role) == (held.name, held.role)])


def _nearest(held: Held, others: Sequence[Held]) -> tuple[float, ...]:
    alike = (one.numbers for one in others if len(one.numbers) == len(held.numbers))
    return min(alike, key=lambda numbers: math.dist(numbers, held.numbers), default=())
