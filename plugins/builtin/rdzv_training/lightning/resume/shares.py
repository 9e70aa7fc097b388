"""Decides how many batches of an epoch count as done, if a resume divides that epoch among another number of ranks."""

from __future__ import annotations

from rdzv_training.trainers.resuming import Feed


def keep_share(saved_count: int, feed: Feed, *, total_count: int, batches_per_step: int) -> int:
    """Return the batches that count as done, so that their share of the epoch is no larger than it was at the save.

    With more ranks, an epoch has fewer batches, and the saved count would omit samples. With fewer ranks, the count
    stays, and samples are repeated.

    Args:
        saved_count: The batches of the epoch that were done at the save.
        feed: That of the checkpoint. Without its number of samples, the share is unknown.
        total_count: The batches that the epoch has now.
        batches_per_step: A lower count is a multiple of it, because a checkpoint has no gradients.
    """
    if not feed.samples:
        return saved_count

    count = total_count * feed.place // feed.samples
    if count >= saved_count:
        return saved_count
    return count - count % batches_per_step
