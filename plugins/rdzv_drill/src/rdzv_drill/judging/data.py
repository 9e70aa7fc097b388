"""Compares the batches of one rank. Other samples are a fault, but the same samples with other noise are none.

The *parts* of a delivery are its tensors. *Noise* is any random change to the samples, such as augmentation.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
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
    """Other samples."""
    UNCLEAR = auto()
    """Other samples, or only other noise: the drill cannot tell."""
    RESHUFFLED = auto()
    """A whole epoch has the same samples in another order."""
    NOISY = auto()
    """The same samples with other noise."""
    SAME = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class _Step:
    was: Batch
    now: Batch
    fingerprints_of_neighbours: frozenset[str]
    """What a neighbouring step has too, such as a mask, proves nothing."""
    has_other_noise: bool
    """A generator was used outside the model, and has another state now."""


class _FirstRuns:
    """The fingerprints of each step's batch in the history."""

    def __init__(self, history: Sequence[Update]) -> None:
        self._by_step: dict[int, set[str]] = {}
        for step, updates in groupby(history, lambda update: update.step):
            self._by_step[step] = _fingerprints(_join(list(updates)))
        self._first_steps: Mapping[str, int] = {
            fingerprint: step for step in reversed(self._by_step) for fingerprint in self._by_step[step]
        }

    def of_neighbours(self, step: int) -> set[str]:
        return self._by_step.get(step - 1, set()) | self._by_step.get(step + 1, set())

    def find_source(self, batch: Batch, step: int) -> int | None:
        """Return the other step whose batch the repetition of ``step`` has got, if there is one."""
        unexpected = _fingerprints(batch) - self._by_step[step]
        source = max((self._first_steps.get(fingerprint, 0) for fingerprint in unexpected), default=0)
        return source if source and unexpected <= self._by_step[source] else None


def compare_data(replay: Replay) -> Iterator[Finding]:
    """Yield for each repeated step with data whether it has got the same batch as before the kill.

    If none of them had a batch before the kill, yield one finding that says so.
    """
    pairs_of_each_step = _pairs_by_step(replay)
    steps_with_data = [pairs for pairs in pairs_of_each_step if _had_data(pairs)]
    if not steps_with_data:
        detail = "the drill saw no batch enter a torch.nn.Module, and none leave a DataLoader"
        yield Finding(part=PART, result=Result.UNKNOWN, detail=detail)
        return

    first_runs = _FirstRuns(replay.history)
    new_epochs = epoch_starts(replay.history)  # for each epoch after the first: its loader, and its first update
    loader_by_epoch_start = {update.step: loader for loader, update in new_epochs}
    first_repeated_update, _ = replay.pairs[0]
    reshuffled_loader = None
    for pairs in steps_with_data:
        first_update, _ = pairs[0]
        step_number = first_update.step
        is_first_after_restart = first_update is first_repeated_update
        fingerprints_of_neighbours = first_runs.of_neighbours(step_number)
        step = _describe_step(pairs, fingerprints_of_neighbours, is_first=is_first_after_restart)

        # A new order of the samples is harmless if it begins with an epoch, because each sample then still comes once.
        # Remember such a loader for the further steps of that epoch.
        if step_number in loader_by_epoch_start:
            loader = loader_by_epoch_start[step_number]
            reshuffled_loader = loader if _has_new_order(step, loader) else None

        if reshuffled_loader and _is_at_same_position(step, reshuffled_loader):
            match = Match.RESHUFFLED
        else:
            match = _match(step)
        other_step_with_this_batch = first_runs.find_source(step.now, step_number)
        yield _finding(match, step_number, other_step_with_this_batch)


def _had_data(pairs: Sequence[Pair]) -> bool:
    """Whether the drill has seen any batch in the first run of a step."""
    first_run = _join([was for was, _ in pairs])
    return bool(_fingerprints(first_run))


def _pairs_by_step(replay: Replay) -> list[list[Pair]]:
    steps = [list(pairs) for _, pairs in groupby(replay.pairs, lambda pair: pair[0].step)]
    if len(steps) > 1 and len(steps[-1]) < len(steps[-2]):
        steps.pop()  # the kill came before the other optimizers, which may be those that get the data
    return steps


def _has_new_order(step: _Step, loader: str) -> bool:
    if not _is_at_same_position(step, loader):
        return False
    return step.was.deliveries[loader].indices != step.now.deliveries[loader].indices


def _is_at_same_position(step: _Step, loader: str) -> bool:
    """Whether both starts are equally far into a pass over the same samples."""
    was = step.was.deliveries.get(loader)
    now = step.now.deliveries.get(loader)
    if not (was and now and was.samples):
        return False
    return (was.samples, was.left, was.is_new_epoch) == (now.samples, now.left, now.is_new_epoch)


def _finding(match: Match, step: int, source: int | None) -> Finding:
    """Put a match into words. ``source`` is set if the repetition has got the batch that another step had before."""
    if match is Match.SAME:
        return Finding(part=PART, result=Result.RESTORED)

    if match is Match.NOISY:
        detail = "the samples are the same, but random changes to them differ"
        return Finding(part=PART, result=Result.REMARK, detail=detail, remedy=findings.RANDOM)

    if match is Match.RESHUFFLED:
        order = "a new order" if source is None else f"the order that began at step {source}"
        detail = f"the epoch that begins at step {step} has the same samples in {order}"
        return Finding(part=PART, result=Result.REMARK, detail=detail, remedy=findings.SHUFFLE)

    # An unclear match stays unknown, unless the batch is that of another step: noise cannot cause that.
    if match is Match.UNCLEAR and source is None:
        detail = f"step {step} gets other inputs, which may be other samples or only other random changes to them"
        return Finding(part=PART, result=Result.UNKNOWN, detail=detail, remedy=findings.RANDOM)

    if source is None:
        batch = "another batch"
    elif source < step:
        batch = f"the batch of step {source} again"
    else:
        batch = f"the batch of step {source}"
    return Finding(part=PART, result=Result.NOT_RESTORED, detail=f"step {step} gets {batch}", remedy=findings.DATA)


def _describe_step(pairs: Sequence[Pair], fingerprints_of_neighbours: set[str], *, is_first: bool) -> _Step:
    was = _join([was for was, _ in pairs])
    now = _join([now for _, now in pairs])
    if is_first and was.inputs:  # a script may warm up with a batch of its own
        now = Batch(inputs=now.inputs[-len(was.inputs) :], deliveries=now.deliveries, random=now.random)
    has_other_noise = any(was.random.get(name) != now.random.get(name) for name in was.drawn)
    return _Step(
        was=was,
        now=now,
        fingerprints_of_neighbours=frozenset(fingerprints_of_neighbours),
        has_other_noise=has_other_noise,
    )


def _match(step: _Step) -> Match:
    """Judge a repeated step by the inputs of the model. Where they prove nothing, the loaders' deliveries decide."""
    was, now = step.was, step.now
    by_loaders = _match_loaders(step)
    if not was.inputs or not now.inputs:
        return by_loaders or Match.UNCLEAR

    if len(was.inputs) != len(now.inputs):  # random numbers may also decide how often a model is called
        may_be_noise = step.has_other_noise and by_loaders is not Match.OTHER
        return Match.UNCLEAR if may_be_noise else Match.OTHER

    # An unchanged input proves that the samples are the same, unless a module has made it or other steps have it too.
    inputs = list(zip(was.inputs, now.inputs, strict=True))
    unchanged = [old for old, new in inputs if old == new]
    unchanged_data = [old for old in unchanged if not old.is_computed]
    has_proof = any(old.fingerprint not in step.fingerprints_of_neighbours for old in unchanged_data)

    # A computed input may change by rounding or dropout, so its change is no sign of other samples.
    changed = [old for old, new in inputs if old.fingerprint != new.fingerprint]
    is_data_unchanged = all(old.is_computed for old in changed)  # also true if nothing has changed
    if is_data_unchanged:
        if has_proof:
            return Match.SAME
        if by_loaders:
            return by_loaders
        return Match.UNCLEAR if changed else Match.SAME

    # From here on, the data itself differs. If the loaders have delivered the same, the script has changed it since.
    if by_loaders is Match.SAME:
        return Match.NOISY if step.has_other_noise else Match.UNCLEAR
    if by_loaders:
        return by_loaders

    # Without a loader, only other random numbers can excuse the difference.
    if not step.has_other_noise:
        return Match.OTHER
    return Match.NOISY if has_proof else Match.UNCLEAR


def _match_loaders(step: _Step) -> Match | None:
    """Return the worst match of the loaders that have delivered in both runs."""
    matches = [
        _match_delivery(delivery, step.now.deliveries[loader], step)
        for loader, delivery in step.was.deliveries.items()
        if loader in step.now.deliveries
    ]
    return min(matches, key=lambda match: match.value, default=None)


def _match_delivery(was: Delivery, now: Delivery, step: _Step) -> Match:
    """Judge whether a data loader has delivered the same samples before the kill (``was``) and after it (``now``).

    ``parts`` has the fingerprints of the batch's tensors, and ``indices`` that of the samples' positions in the
    dataset. Tensors may also differ by noise, such as random augmentation.
    """
    if was.parts and was.parts == now.parts:
        return Match.SAME

    has_same_indices = was.indices == now.indices
    same_parts = set(was.parts) & set(now.parts)
    telling_parts = same_parts - step.fingerprints_of_neighbours  # such as the labels, but not a constant mask
    if telling_parts:
        return Match.NOISY if has_same_indices else Match.UNCLEAR

    # No tensor proves that the samples are the same. Equal indices do not prove it either, because the dataset may be
    # split anew. They only leave it open, if noise can explain the difference or there are no tensors to compare.
    is_noise_possible = was.has_workers or step.has_other_noise  # a loader's workers have their own generators
    are_tensors_inconclusive = is_noise_possible or not was.parts
    may_be_same_samples = has_same_indices and are_tensors_inconclusive
    return Match.UNCLEAR if may_be_same_samples else Match.OTHER


def _join(updates: Sequence[Update]) -> Batch:
    """Merge the data of all optimizer updates of a step into one batch.

    It has all inputs of the model, each loader's last batch, and each random generator used outside the model
    (``drawn``). The generators' states (``random``) are those before the first update's forward pass.
    """
    batches = [update.batch for update in updates]
    return Batch(
        inputs=tuple(tensor for batch in batches for tensor in batch.inputs),
        deliveries={loader: delivery for batch in batches for loader, delivery in batch.deliveries.items()},
        random=batches[0].random,
        drawn=tuple(name for batch in batches for name in batch.drawn),
    )


def _fingerprints(batch: Batch) -> set[str]:
    """Return the fingerprints by which a batch is known again. Computed inputs are the last resort."""
    given = {tensor.fingerprint for tensor in batch.inputs if not tensor.is_computed}
    delivered = {part for delivery in batch.deliveries.values() for part in delivery.parts}
    if given or delivered:
        return given | delivered
    return {tensor.fingerprint for tensor in batch.inputs}
