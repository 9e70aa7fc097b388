"""Compares what one rank has loaded with what it had: weights, optimizers, rates, the scaler and random state."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise, takewhile

from rdzv_drill.judging import findings
from rdzv_drill.judging.findings import Finding, Result, check
from rdzv_drill.judging.pairing import Replay
from rdzv_drill.probe.records import Update


def compare_state(replay: Replay) -> Iterator[Finding]:
    """Yield findings. A part may get several, and the worst counts."""
    kinds = {update.optimizer: update.kind for update in replay.history}

    def name(number: int) -> str:
        return f"optimizer {number} ({kinds[number]})" if len(kinds) > 1 else kinds[number]

    for was, now in replay.loaded:
        which, after = name(was.optimizer), f"after step {was.step - 1}"
        weights = f"the weights of {which}" if len(kinds) > 1 else "they"
        is_same = was.state.weights == now.state.weights
        yield check("weights", is_same, f"{weights} are not those {after}", findings.WEIGHTS)
        is_same = was.state.moments == now.state.moments
        yield check("optimizer", is_same, f"the state of {which} is not that {after}", findings.OPTIMIZER)
    if replay.stray:
        detail = (
            f"step {replay.stray.step} does not update the parameters of {name(replay.stray.optimizer)} in its turn"
        )
        yield check("optimizer", False, detail, findings.COUNTER)
    for number in sorted(kinds.keys() - {was.optimizer for was, _ in replay.pairs}):
        detail = f"{name(number)} makes no update in the repeated steps, so kill the job later"
        yield Finding(part="optimizer", result=Result.UNKNOWN, detail=detail)
    yield from _rates(replay, {number: f" of {name(number)}" * (len(kinds) > 1) for number in kinds})
    yield from _scale(replay)
    yield from _counters(replay)


def compare_random(replay: Replay) -> Iterator[Finding]:
    """Compare the generators that the steps use. Other numbers are only a remark."""
    part, changing = "random numbers", _changing(replay.history, lambda update: update.batch.random)
    for was, now in replay.pairs[:1]:
        used = [name for name in was.batch.random if name in changing]
        if others := [name for name in used if was.batch.random[name] != now.batch.random.get(name)]:
            detail = f"those of {' and '.join(others)} differ, as for dropout"
            yield Finding(part=part, result=Result.REMARK, detail=detail, remedy=findings.RANDOM)
        else:
            yield Finding(part=part, result=Result.RESTORED if used else Result.NOT_USED)


def _rates(replay: Replay, names: dict[int, str]) -> Iterator[Finding]:
    """Later rates count only while they cannot depend on new arithmetic: on an overflow, or on the loss."""
    later = takewhile(lambda pair: pair[0].is_skipped == pair[1].is_skipped, replay.pairs)
    fixed = [pair for pair in later if not any("Plateau" in kind for kind, _ in pair[0].state.schedules)]
    for was, now in (*replay.loaded, *fixed):
        rates = zip(was.state.rates, now.state.rates, strict=False)
        old, new = next((pair for pair in rates if not math.isclose(*pair, rel_tol=1e-6)), (0.0, 0.0))
        detail = f"the rate{names[was.optimizer]} in step {was.step} is {new:.7g}, and was {old:.7g}"
        yield check("learning rate", old == new, detail, findings.SCHEDULE)
    for number, of_which in names.items():
        lost = [_lost_schedules(was, now) for was, now in replay.pairs if was.optimizer == number]
        if lost and all(lost):
            detail = f"the {lost[0][0]}{of_which} is at another place of its schedule, so later rates will differ"
            yield check("learning rate", False, detail, findings.SCHEDULE)


def _lost_schedules(was: Update, now: Update) -> list[str]:
    kinds = dict(now.state.schedules)
    return [one[0] for one in was.state.schedules if one[1] and one[0] in kinds and one not in now.state.schedules]


def _scale(replay: Replay) -> Iterator[Finding]:
    for was, now in replay.pairs[:1]:
        if was.state.scale is not None and now.state.scale is not None:
            detail = f"the scale is {now.state.scale:g}, and was {was.state.scale:g}"
            yield check("gradient scaler", was.state.scale == now.state.scale, detail, findings.SCALER)


def _counters(replay: Replay) -> Iterator[Finding]:
    """A number in a scheduler counts if it changes in training, and differs in all repeated steps."""
    for first, _ in replay.loaded:
        own = [one for one in replay.history if one.optimizer == first.optimizer]
        pairs = [
            (was.state.counters, now.state.counters) for was, now in replay.pairs if was.optimizer == first.optimizer
        ]
        for name in sorted(_changing(own, lambda update: update.state.counters)):
            if all(name in was and name in now and was[name] != now[name] for was, now in pairs):
                was, now = pairs[0]
                yield check("learning rate", False, f"{name} is {now[name]}, and was {was[name]}", findings.SCHEDULE)


def _changing(updates: Sequence[Update], values: Callable[[Update], Mapping[str, str]]) -> set[str]:
    """Return the names of the values that change within a start."""
    steps = ((values(one), values(other)) for one, other in pairwise(updates) if one.pid == other.pid)
    return {name for before, after in steps for name in after if before.get(name) != after[name]}
