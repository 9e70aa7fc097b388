"""Finds the epochs of a job, and checks those that a resumed job begins by itself."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise

from rdzv_drill.judging import findings
from rdzv_drill.judging.findings import Finding, Result
from rdzv_drill.judging.pairing import Replay
from rdzv_drill.probe.records import Update


def epoch_starts(updates: Sequence[Update]) -> Iterator[tuple[str, Update]]:
    """Yield the loader and the first update of each epoch after the first, for one rank.

    A loader that reads ahead delivers nothing for the last step of an epoch, but that of an evaluation may.
    """
    ended: list[str] = []
    for before, update in pairwise(one for one in updates if one.batch.deliveries):
        was, now = before.batch.deliveries, update.batch.deliveries
        if loader := next((name for name in (*was, *ended) if name in now and now[name].is_new_epoch), None):
            yield loader, update
        ended = [name for name in was if was[name].left == 0 and not was[name].is_new_epoch]


def epoch_length(updates: Sequence[Update]) -> int | None:
    """Return the steps of an epoch, from the first updates of one rank; None if no loader tells."""
    for before, update in pairwise(one for one in updates if one.batch.deliveries):
        for name, now in update.batch.deliveries.items():
            was = before.batch.deliveries.get(name)
            if was and was.left and now.left is not None and was.left > now.left:
                return update.step + now.left // (was.left - now.left)
    return None


def compare_epochs(replay: Replay) -> Iterator[Finding]:
    """No earlier start has made these steps. So compare how an epoch begins with how the first one began."""
    for was, now in replay.pairs[:1]:
        for loader, update in epoch_starts(replay.resumed):
            deliveries = [one.batch.deliveries.get(loader) for one in (replay.history[0], was, now, update)]
            first, interrupted, resumed, new = deliveries
            if not (first and interrupted and resumed and new):
                continue
            epoch = f"the epoch that begins at step {was.step + update.step - 1}"
            skipped = (first.left or 0) - (new.left or 0)
            if skipped > 0 and new.left == resumed.left and not interrupted.is_new_epoch:
                detail = f"{epoch} skips {skipped} batches, as the resumed epoch did"
                yield Finding(part="epochs", result=Result.NOT_RESTORED, detail=detail, remedy=findings.SKIP)
            elif new.is_shuffled and new.indices == first.indices:
                detail = f"{epoch} repeats the order of the first epoch"
                yield Finding(part="epochs", result=Result.REMARK, detail=detail, remedy=findings.SHUFFLE)
