"""Keeps the random numbers that loading draws in the training process, as for masks or augmentations.

After a resume within an epoch, the trainer restores the generators only when it has fetched the batches of its first
step. Also, Accelerate's loader had fetched the first of them before the save. So each checkpoint also stores the
generators as they were before that fetch.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any

import torch

from rdzv_training.folders import lookups
from rdzv_training.huggingface.resume import internals, orders

# Our entries in the trainer's file of generators. A trainer without our callback ignores them.
_BEFORE_FETCH = "rdzv_core_before_fetch"
_BEFORE_DRAW = "rdzv_core_before_draw"


def repair_fetches(trainer: Any, loader: Any) -> None:
    """Make the loaders of this training draw from the global generators as they would without any restart."""
    if trainer.state.global_step:
        _seed_persistent_workers(trainer, loader)
    if any(name.startswith("eval_") for entry in trainer.state.log_history for name in entry):
        internals.wrap(trainer, internals.GET_EVALUATION_LOADER, partial(_get_evaluation_loader, trainer))

    checkpoint = internals.resumed_checkpoint()
    order = orders.keep_order(loader)
    resumes_within_epoch = checkpoint is not None and trainer.state.epoch % 1 != 0
    if resumes_within_epoch:
        orders.restore_epoch(loader, int(trainer.state.epoch))
    if order is not None and resumes_within_epoch:
        before_draw = _read_entries(trainer.args, checkpoint).get(_BEFORE_DRAW)
        if before_draw is not None:
            order.repeat(before_draw)

    fetches = _follow_fetches(trainer, loader, checkpoint)
    if order is not None or fetches is not None:
        internals.wrap(trainer, internals.SAVE_GENERATORS, partial(_save_generators, trainer.args, order, fetches))


def _follow_fetches(trainer: Any, loader: Any, checkpoint: str | None) -> _Fetches | None:
    # Only a loader that fetches in this process, and can skip to any batch, can repeat its draws.
    is_known = internals.reads_ahead(loader) or type(loader) is torch.utils.data.DataLoader
    if not is_known or loader.num_workers or isinstance(loader.dataset, torch.utils.data.IterableDataset):
        return None
    if not hasattr(trainer, internals.LOAD_GENERATORS):
        return None

    fetches = _Fetches(trainer, loader, checkpoint)
    internals.wrap(trainer, internals.GET_BATCHES, fetches.get_batches)
    internals.wrap(trainer, internals.LOAD_GENERATORS, fetches.load_generators)
    return fetches


def _save_generators(
    args: Any, order: orders.KeptOrder | None, fetches: _Fetches | None, method: Callable[..., Any], output_dir: str
) -> None:
    """Save the generators. Add their states before the epoch's order, and before the batch that was read ahead."""
    method(output_dir)

    entries: dict[str, Any] = {}
    if order is not None and order.before_draw is not None:
        entries[_BEFORE_DRAW] = order.before_draw
    if fetches is not None and fetches.before_last_fetch is not None:
        entries[_BEFORE_FETCH] = fetches.before_last_fetch

    path = internals.generators_file(args, output_dir)
    if entries and internals.is_trainers_own(method) and lookups.exists(path):
        torch.save(internals.read_generators_file(path) | entries, path)


def _read_entries(args: Any, checkpoint: Any) -> dict[str, Any]:
    path = internals.generators_file(args, checkpoint)
    return internals.read_generators_file(path) if lookups.exists(path) else {}  # a new rank has no file


def undo(trainer: Any) -> None:
    """Give the trainer back the methods that :func:`repair_fetches` has replaced."""
    internals.unwrap(trainer, internals.GET_EVALUATION_LOADER)
    for name in (internals.GET_BATCHES, internals.SAVE_GENERATORS, internals.LOAD_GENERATORS):
        internals.unwrap(trainer, name)


def _get_evaluation_loader(trainer: Any, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    loader = method(*args, **kwargs)
    if internals.keeps_evaluation_loader(trainer, loader):
        _seed_persistent_workers(trainer, loader)
    return loader


def _seed_persistent_workers(trainer: Any, loader: Any) -> None:
    """Give a loader with persistent workers a generator of its own, because it has already run before the restart.

    It draws their seed only at its first use. A second draw from torch's generator would shift all later numbers.
    """
    base = internals.base_of(loader)
    if isinstance(base, torch.utils.data.DataLoader) and base.persistent_workers and base.generator is None:
        seed = hash((trainer.args.seed, trainer.state.global_step, trainer.args.process_index))
        base.generator = torch.Generator().manual_seed(seed)


class _Fetches:
    """Follows the fetches of one training. ``checkpoint`` is where that resumes, or None."""

    def __init__(self, trainer: Any, loader: Any, checkpoint: str | None) -> None:
        self._args = trainer.args
        self._dataset = loader.dataset
        self._reads_ahead = internals.reads_ahead(loader)
        self._restore = partial(getattr(trainer, internals.LOAD_GENERATORS), checkpoint)
        self._unrestored_checkpoint = checkpoint
        self._has_restored_early = False
        """We have restored the generators, and the trainer's own call is still to come."""
        self.before_last_fetch: dict[str, Any] | None = None

    def get_batches(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Get the batches of a step."""
        with internals.watch_fetches(self._dataset, self._fetch):
            return method(*args, **kwargs)

    def load_generators(self, method: Callable[..., Any], checkpoint: str | None) -> None:
        """Restore the generators, unless that has happened during the fetches of this step."""
        if not self._has_restored_early:
            method(checkpoint)
        self._has_restored_early = False
        self._unrestored_checkpoint = None

    def _fetch(self, fetch: Callable[[], Any]) -> Any:
        if self._unrestored_checkpoint is not None:
            return self._fetch_first_after_resume(fetch, self._unrestored_checkpoint)
        if not self._reads_ahead:
            return fetch()

        before = _read_generators()
        batch = fetch()
        self.before_last_fetch = before if _has_drawn_since(before) else None
        return batch

    def _fetch_first_after_resume(self, fetch: Callable[[], Any], checkpoint: str) -> Any:
        self._unrestored_checkpoint = None
        self._has_restored_early = True
        if not self._reads_ahead:
            self._restore()
            return fetch()

        stored = _read_entries(self._args, checkpoint)
        if _BEFORE_FETCH in stored:
            _set_generators(stored[_BEFORE_FETCH])
        batch = fetch()
        self._restore()
        return batch


def _read_generators() -> dict[str, Any]:
    """Read the generators of the CPU, in the trainer's own format. This takes only microseconds."""
    numpy = import_module("numpy")  # Transformers requires it
    return {"python": random.getstate(), "numpy": numpy.random.get_state(), "cpu": torch.get_rng_state()}


def _set_generators(states: dict[str, Any]) -> None:
    random.setstate(states["python"])
    import_module("numpy").random.set_state(states["numpy"])
    torch.set_rng_state(states["cpu"])


def _has_drawn_since(before: dict[str, Any]) -> bool:
    now = _read_generators()
    if now["python"] != before["python"] or not torch.equal(now["cpu"], before["cpu"]):
        return True
    if not isinstance(now["numpy"], tuple):  # the script has set another bit generator, whose state is a dict
        return True
    return not all(map(import_module("numpy").array_equal, now["numpy"], before["numpy"], strict=True))
