"""Compares the batches of one rank. Other samples are a fault, but the same samples with other noise are none."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import groupby

from rdzv_drill.judging import findings
from rdzv_drill.judging.epochs import epoch_starts
from rdzv_drill.judging.findings import Finding, Result
from rdzv_drill.judging.pairing import Pair, Replay
from rdzv_drill.probe.records import Batch, Delivery, Update

PART = "batches"


class Match(Enum):
    """How a repeated batch relates to its first run, from the worst to the best."""

    OTHER = auto()
    UNCLEAR = auto()
    RESHUFFLED = auto()
    NOISY = auto()
    SAME = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class _Step:
    was: Batch
    now: Batch
    common: frozenset[str]
    """Fingerprints that a neighbouring step has too, such as that of a mask. They prove nothing."""
    has_other_noise: bool
    """A generator was used outside the model, and has another state now."""


def compare_data(replay: Replay) -> Iterator[Finding]:
    """Yield a finding for each repeated step."""
    steps = {step: _join(list(updates)) for step, updates in groupby(replay.history, lambda update: update.step)}
    marks = {step: _marks(batch) for step, batch in steps.items()}
    groups = [list(pairs) for _, pairs in groupby(replay.pairs, lambda pair: pair[0].step)]
    if len(groups) > 1 and len(groups[-1]) < len(groups[-2]):
        groups.pop()  # the kill came before the other optimizers, which may be those that get the data
    seen = [pairs for pairs in groups if _marks(_join([was for was, _ in pairs]))]
    if not seen:
        detail = "the drill saw no batch enter a torch.nn.Module, and none leave a DataLoader"
        yield Finding(part=PART, result=Result.UNKNOWN, detail=detail)
    sources = {mark: step for step in reversed(marks) for mark in marks[step]}
    epochs = {update.step: loader for loader, update in epoch_starts(replay.history)}
    reshuffled = None
    for pairs in seen:
        number = pairs[0][0].step
        step = _step(pairs, marks.get(number - 1, set()) | marks.get(number + 1, set()), is_first=pairs is groups[0])
        strange = _marks(step.now) - marks[number]
        source = max((sources.get(mark, 0) for mark in strange), default=0)
        if number in epochs:
            reshuffled = epochs[number] if _has_new_order(step, epochs[number]) else None
        match = Match.RESHUFFLED if reshuffled and _is_in_step(step, reshuffled) else _match(step)
        yield _finding(match, number, source if source and strange <= marks[source] else None)


def _has_new_order(step: _Step, loader: str) -> bool:
    return _is_in_step(step, loader) and step.was.deliveries[loader].indices != step.now.deliveries[loader].indices


def _is_in_step(step: _Step, loader: str) -> bool:
    """Whether both starts are equally far into a pass over the same samples."""
    was, now = step.was.deliveries.get(loader), step.now.deliveries.get(loader)
    if not (was and now and was.samples):
        return False
    return (was.samples, was.left, was.is_new_epoch) == (now.samples, now.left, now.is_new_epoch)


def _finding(match: Match, step: int, source: int | None) -> Finding:
    if match is Match.SAME:
        return Finding(part=PART, result=Result.RESTORED)
    if match is Match.NOISY:
        detail = "the samples are the same, but random changes to them differ"
        return Finding(part=PART, result=Result.REMARK, detail=detail, remedy=findings.RANDOM)
    if match is Match.RESHUFFLED:
        order = "a new order" if source is None else f"the order that began at step {source}"
        detail = f"the epoch that begins at step {step} has the same samples in {order}"
        return Finding(part=PART, result=Result.REMARK, detail=detail, remedy=findings.SHUFFLE)
    if match is Match.UNCLEAR and source is None:
        detail = f"step {step} gets other inputs, which may be other samples or only other random changes to them"
        return Finding(part=PART, result=Result.UNKNOWN, detail=detail, remedy=findings.RANDOM)
    batch = "another batch" if source is None else f"the batch of step {source}" + " again" * (source < step)
    return Finding(part=PART, result=Result.NOT_RESTORED, detail=f"step {step} gets {batch}", remedy=findings.DATA)


def _step(pairs: Sequence[Pair], common: set[str], *, is_first: bool) -> _Step:
    was, now = _join([was for was, _ in pairs]), _join([now for _, now in pairs])
    if is_first and was.inputs:  # a script may warm up with a batch of its own
        now = Batch(inputs=now.inputs[-len(was.inputs) :], deliveries=now.deliveries, random=now.random)
    has_other_noise = any(was.random.get(name) != now.random.get(name) for name in was.drawn)
    return _Step(was=was, now=now, common=frozenset(common), has_other_noise=has_other_noise)


def _match(step: _Step) -> Match:
    was, now = step.was, step.now
    loaders = [(old, now.deliveries[name]) for name, old in was.deliveries.items() if name in now.deliveries]
    delivered = min((_match_delivery(*pair, step) for pair in loaders), key=lambda one: one.value, default=None)
    if not was.inputs or not now.inputs:
        return delivered or Match.UNCLEAR
    if len(was.inputs) != len(now.inputs):  # random numbers may also decide how often a model is called
        is_explained = step.has_other_noise and delivered is not Match.OTHER
        return Match.UNCLEAR if is_explained else Match.OTHER
    both = list(zip(was.inputs, now.inputs, strict=True))
    changed = [old for old, new in both if old.fingerprint != new.fingerprint]
    has_proof = any(old == new and not old.is_computed and old.fingerprint not in step.common for old, new in both)
    if not changed:
        return Match.SAME if has_proof else delivered or Match.SAME
    if all(old.is_computed for old in changed):
        return Match.SAME if has_proof else delivered or Match.UNCLEAR
    if delivered is Match.SAME:
        return Match.NOISY if step.has_other_noise else Match.UNCLEAR
    if delivered:
        return delivered
    if not step.has_other_noise:
        return Match.OTHER
    return Match.NOISY if has_proof else Match.UNCLEAR


def _match_delivery(was: Delivery, now: Delivery, step: _Step) -> Match:
    if was.parts and was.parts == now.parts:
        return Match.SAME
    if (set(was.parts) & set(now.parts)) - step.common:  # such as the labels
        return Match.NOISY if was.indices == now.indices else Match.UNCLEAR
    may_be_noise = was.has_workers or step.has_other_noise or not was.parts
    return Match.UNCLEAR if may_be_noise and was.indices == now.indices else Match.OTHER


def _join(updates: Sequence[Update]) -> Batch:
    batches = [update.batch for update in updates]
    return Batch(
        inputs=tuple(one for batch in batches for one in batch.inputs),
        deliveries={name: one for batch in batches for name, one in batch.deliveries.items()},
        random=batches[0].random,
        drawn=tuple(name for batch in batches for name in batch.drawn),
    )


def _marks(batch: Batch) -> set[str]:
    """Return the fingerprints by which a batch is known again."""
    given = {one.fingerprint for one in batch.inputs if not one.is_computed}
    delivered = {part for delivery in batch.deliveries.values() for part in delivery.parts}
    return given | delivered or {one.fingerprint for one in batch.inputs}
