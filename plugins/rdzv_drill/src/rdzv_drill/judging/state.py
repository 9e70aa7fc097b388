"""Compares what one rank has loaded with what it had: weights, optimizers, rates, the scaler and random state."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise

from rdzv_drill.judging import findings
from rdzv_drill.judging.findings import Finding, Result, check
from rdzv_drill.judging.pairing import Pair, Replay
from rdzv_drill.probe import guesses
from rdzv_drill.probe.records import Update


def compare_state(replay: Replay) -> Iterator[Finding]:
    """Yield findings. A part, such as "weights", may get several, of which the report shows the worst."""
    kinds = {update.optimizer: update.kind for update in replay.history}  # for each optimizer's number, its class

    # The texts say which optimizer they mean only if there are several.
    if len(kinds) > 1:
        names = {number: f"optimizer {number} ({kind})" for number, kind in kinds.items()}
        suffixes = {number: f" of {name}" for number, name in names.items()}
    else:
        names = kinds
        suffixes = dict.fromkeys(kinds, "")

    yield from _compare_optimizers(replay, names)
    yield from _check_optimizer_order(replay, names)
    yield from _report_unseen_optimizers(replay, names)
    yield from _compare_rates(replay, suffixes)
    yield from _compare_schedules(replay, suffixes)
    yield from _compare_scale(replay)
    yield from _compare_counters(replay)


def compare_random(replay: Replay) -> Iterator[Finding]:
    """Check that the training's random generators have the same state in the first repeated step as before the kill.

    A difference changes such things as dropout. It is only a remark, and no fault.
    """
    if not replay.pairs:
        return
    was, now = replay.pairs[0]
    changing = _names_that_change(replay.history, lambda update: update.batch.random)
    used = [name for name in was.batch.random if name in changing]  # an unused generator keeps its state
    different = [name for name in used if was.batch.random[name] != now.batch.random.get(name)]

    part = "random numbers"
    if different:
        detail = f"those of {' and '.join(different)} differ, as for dropout"
        yield Finding(part=part, result=Result.REMARK, detail=detail, remedy=findings.RANDOM)
    else:
        yield Finding(part=part, result=Result.RESTORED if used else Result.NOT_USED)


def _compare_optimizers(replay: Replay, names: Mapping[int, str]) -> Iterator[Finding]:
    """Compare the weights and the state of each optimizer. ``names`` has their names for the report, by number."""
    for original, resumed in replay.first_pairs_of_optimizers:
        name = names[original.optimizer]
        saved_step = original.step - 1  # an update holds the state before its step

        has_same_weights = original.state.weights == resumed.state.weights
        subject = f"the weights of {name}" if len(names) > 1 else "they"  # the report puts "weights" before this text
        detail = f"{subject} are not those after step {saved_step}"
        yield check("weights", has_same_weights, detail, findings.WEIGHTS)

        has_same_state = original.state.moments == resumed.state.moments
        detail = f"the state of {name} is not that after step {saved_step}"
        yield check("optimizer", has_same_state, detail, findings.OPTIMIZER)


def _check_optimizer_order(replay: Replay, names: Mapping[int, str]) -> Iterator[Finding]:
    """Report a step that another optimizer has made after the resume.

    That happens if optimizers take turns by the number of the step, and the script has not restored that number.
    """
    if expected := replay.displaced_update:
        detail = f"step {expected.step} does not update the parameters of {names[expected.optimizer]} in its turn"
        yield check("optimizer", is_same=False, detail=detail, remedy=findings.COUNTER)


def _report_unseen_optimizers(replay: Replay, names: Mapping[int, str]) -> Iterator[Finding]:
    """Report each optimizer that has not repeated a step. The drill reads an optimizer only during an update."""
    repeated = {was.optimizer for was, _ in replay.pairs}
    for number in sorted(names.keys() - repeated):
        detail = f"{names[number]} makes no update in the repeated steps, so kill the job later"
        yield Finding(part="optimizer", result=Result.UNKNOWN, detail=detail)


def _compare_rates(replay: Replay, suffixes: Mapping[int, str]) -> Iterator[Finding]:
    """Check that the repeated updates have the same learning rates as before the kill.

    Each optimizer's first update counts, and later ones unless an overflow or the loss may have changed their rates.
    ``suffixes`` has the words that name each optimizer in the report.
    """
    for was, now in (*replay.first_pairs_of_optimizers, *_pairs_with_fixed_rates(replay)):
        for old, new in zip(was.state.rates, now.state.rates, strict=False):
            if not math.isclose(old, new, rel_tol=guesses.RATE_TOLERANCE):
                detail = f"the rate{suffixes[was.optimizer]} in step {was.step} is {new:.7g}, and was {old:.7g}"
                yield check("learning rate", False, detail, findings.SCHEDULE)
                break
        else:
            yield Finding(part="learning rate", result=Result.RESTORED)


def _pairs_with_fixed_rates(replay: Replay) -> Iterator[Pair]:
    """Later rates count only while they cannot depend on new arithmetic: on an overflow, or on the loss."""
    for was, now in replay.pairs:
        if was.is_skipped != now.is_skipped:  # an overflow in only one of the runs
            return
        follows_loss = any(guesses.SCHEDULER_BY_LOSS in kind for kind, _ in was.state.schedules)
        if not follows_loss:
            yield was, now


def _compare_schedules(replay: Replay, suffixes: Mapping[int, str]) -> Iterator[Finding]:
    """A schedule counts as lost if its future differs in all repeated steps."""
    for number, suffix in suffixes.items():
        lost_in_each_step = [_lost_schedules(was, now) for was, now in replay.pairs if was.optimizer == number]
        if lost_in_each_step and all(lost_in_each_step):
            kind = lost_in_each_step[0][0]
            detail = f"the {kind}{suffix} is at another place of its schedule, so later rates will differ"
            yield check("learning rate", False, detail, findings.SCHEDULE)


def _lost_schedules(was: Update, now: Update) -> list[str]:
    """Return the classes of the schedulers whose position the restart has not restored.

    Both runs have such a scheduler, but its ``future`` differs: the text that says how it will change the rate.
    """
    kinds_now = {kind for kind, _ in now.state.schedules}
    lost = []
    for kind, future in was.state.schedules:
        if not future:  # it is over, or not known
            continue
        if kind in kinds_now and (kind, future) not in now.state.schedules:
            lost.append(kind)
    return lost


def _compare_scale(replay: Replay) -> Iterator[Finding]:
    if not replay.pairs:
        return
    was, now = replay.pairs[0]
    if was.state.scale is not None and now.state.scale is not None:
        detail = f"the scale is {now.state.scale:g}, and was {was.state.scale:g}"
        yield check("gradient scaler", was.state.scale == now.state.scale, detail, findings.SCALER)


def _compare_counters(replay: Replay) -> Iterator[Finding]:
    """Report the numeric attributes of schedulers, such as a count of steps, that the restart has not restored.

    One counts only if it changes in training, and differs in all repeated steps of its optimizer.
    """
    for first, repetition in replay.first_pairs_of_optimizers:
        history = [update for update in replay.history if update.optimizer == first.optimizer]
        pairs = [(was, now) for was, now in replay.pairs if was.optimizer == first.optimizer]
        for name in sorted(_names_that_change(history, lambda update: update.state.counters)):
            if all(_does_counter_differ(name, was, now) for was, now in pairs):
                detail = f"{name} is {repetition.state.counters[name]}, and was {first.state.counters[name]}"
                yield check("learning rate", False, detail, findings.SCHEDULE)


def _does_counter_differ(name: str, was: Update, now: Update) -> bool:
    old, new = was.state.counters, now.state.counters
    return name in old and name in new and old[name] != new[name]


def _names_that_change(updates: Sequence[Update], values_of: Callable[[Update], Mapping[str, str]]) -> set[str]:
    """Return the names of the values that change within a start."""
    names: set[str] = set()
    for update, following in pairwise(updates):
        if update.pid == following.pid:
            before, after = values_of(update), values_of(following)
            names.update(name for name in after if before.get(name) != after[name])
    return names
