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

    An update's ``deliveries`` has the last batch of each data loader that has served it. An epoch begins when a loader
    of training data begins a new pass.
    """
    just_ended: list[str] = []
    for previous, update in pairwise(_with_deliveries(updates)):
        before, now = previous.batch.deliveries, update.batch.deliveries

        # A new pass is a new epoch only for a training loader, which has also served the previous update. But a script
        # that reads ahead takes no batch in the last step of an epoch, when an evaluation's loader may deliver some.
        # So a loader also counts if it has ended one update earlier.
        for loader in (*before, *just_ended):
            if loader in now and now[loader].is_new_epoch:
                yield loader, update
                break

        # A loader that has begun and ended its pass between two updates serves an evaluation, so it is left out.
        just_ended = [loader for loader, batch in before.items() if batch.left == 0 and not batch.is_new_epoch]


def epoch_length(updates: Sequence[Update]) -> int | None:
    """Estimate the steps of an epoch from the first updates of one rank; None if no data loader shows that.

    Two updates show how many batches a step takes from a loader. The epoch consists of the steps so far, and those
    for which the loader has batches ``left``.
    """
    for previous, update in pairwise(_with_deliveries(updates)):
        for loader, now in update.batch.deliveries.items():
            before = previous.batch.deliveries.get(loader)
            if before is None or not before.left or now.left is None:
                continue
            batches_per_step = before.left - now.left
            if batches_per_step > 0:
                return update.step + now.left // batches_per_step
    return None


def compare_epochs(replay: Replay) -> Iterator[Finding]:
    """Check each epoch that begins after the resume.

    The earlier starts have not come that far. So such an epoch is compared with the first epoch of the training.
    """
    if not replay.pairs:
        return
    was, now = replay.pairs[0]  # the first step after the checkpoint: its first run, and its repetition

    for loader, update in epoch_starts(replay.resumed):
        first = replay.history[0].batch.deliveries.get(loader)  # in the first step of the training
        interrupted = was.batch.deliveries.get(loader)  # in the step after the checkpoint, before the kill
        resumed = now.batch.deliveries.get(loader)  # in that same step, after the restart
        new = update.batch.deliveries.get(loader)  # in the first step of the new epoch
        if not (first and interrupted and resumed and new):  # this loader has not served all four updates
            continue

        checkpoint_step = was.step - 1  # the resumed job counts its steps from here
        epoch = f"the epoch that begins at step {checkpoint_step + update.step}"

        # A script that resumes within an epoch skips the batches that it has had. It must not do so in later epochs.
        skipped = (first.left or 0) - (new.left or 0)
        begins_at_resumed_position = new.left == resumed.left and not interrupted.is_new_epoch
        if skipped > 0 and begins_at_resumed_position:
            detail = f"{epoch} skips {skipped} batches, as the resumed epoch did"
            yield Finding(part="epochs", result=Result.NOT_RESTORED, detail=detail, remedy=findings.SKIP)
        elif new.is_shuffled and new.indices == first.indices:
            detail = f"{epoch} repeats the order of the first epoch"
            yield Finding(part="epochs", result=Result.REMARK, detail=detail, remedy=findings.SHUFFLE)


def _with_deliveries(updates: Sequence[Update]) -> Iterator[Update]:
    return (update for update in updates if update.batch.deliveries)
