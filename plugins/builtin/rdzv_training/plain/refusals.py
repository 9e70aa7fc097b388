"""Finds the scripts that a resume would silently harm."""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch.utils.data.dataloader import _BaseDataLoaderIter

from rdzv_launcher.for_training import TrainingRefused
from rdzv_training.plain import parts
from rdzv_training.plain.state import State
from rdzv_training.plain.trees import Leaves, TreePath, describe, is_dense, is_sharded, list_leaves


class OmittedOptimizers:
    """Finds an optimizer whose state outlasts a step of the loop, although the dict does not name it.

    It keeps no optimizer alive, so one that a function has created for an evaluation is gone before it is judged.
    """

    def __init__(self) -> None:
        self._cleared: WeakSet[Any] = WeakSet()
        self._update_counts: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        """Of the others, since the last check."""
        self._suspects: WeakSet[Any] = WeakSet()
        self.has_news = False

    def note_update(self, optimizer: Any) -> None:
        """An optimizer has stepped."""
        if optimizer not in self._cleared:
            self._update_counts[optimizer] = self._update_counts.get(optimizer, 0) + 1
            self.has_news = True

    def check(self, state: State, *, was_in_step: bool) -> None:
        """Judge the optimizers that have stepped since the last check."""
        counts = dict(self._update_counts)
        self._update_counts.clear()
        self.has_news = False

        in_models = {id(parameter) for model in state.models.values() for parameter in model.parameters()}
        covered = {id(each) for named in state.optimizers.values() for each in parts.list_parameters(named)}
        for optimizer, count in counts.items():
            if any(optimizer is named for named in state.optimizers.values()):
                self._cleared.add(optimizer)
                continue

            moments = {id(key): values for key, values in optimizer.state.items() if id(key) in in_models}
            tensors = _list_local_tensors(list(moments.values()))
            if not tensors or _are_saved(tensors, state):
                if optimizer in self._suspects:  # a second step has shown no more than the first
                    self._cleared.add(optimizer)
                self._suspects.add(optimizer)
                continue

            # An inner loop takes several steps, or trains what another optimizer does. Only its return shows more.
            is_main_optimizer = was_in_step and count == 1 and covered.isdisjoint(moments)
            if is_main_optimizer or optimizer in self._suspects:
                raise TrainingRefused(
                    f"The script trains with {type(optimizer).__name__}, which is not in the dict of Checkpoints. A "
                    'resume would reset its state. Add it, as in {"model": model, "optimizer": optimizer}.'
                )
            self._suspects.add(optimizer)


def _are_saved(tensors: list[torch.Tensor], state: State) -> bool:
    """Whether a part saves these tensors, as the wrapper of an optimizer does. The largest stands for all."""
    trees = [parts.read(part) for name, part in state.parts.items() if name not in state.models]
    sample = max(reversed(tensors), key=torch.numel)
    candidates = [
        each for each in _list_local_tensors(trees) if (each.shape, each.dtype) == (sample.shape, sample.dtype)
    ]
    if any(each.data_ptr() == sample.data_ptr() for each in candidates):
        return True

    # A wrapper's state_dict() may return copies.
    return any(torch.equal(each.to(sample.device), sample) for each in candidates)


def _list_local_tensors(tree: Any) -> list[torch.Tensor]:
    leaves = [leaf.to_local() if is_sharded(leaf) else leaf for leaf in list_leaves(tree).values()]
    return [leaf for leaf in leaves if is_dense(leaf)]


class SeparatedTensors:
    """Finds a tensor in a dict or a list that shares its memory with another when the loop begins, and later does not.

    A resume fills such a tensor in place. After ``best = model.state_dict()``, that would overwrite the model.
    """

    def __init__(self, fresh: State) -> None:
        self._pairs: list[tuple[TreePath, TreePath]] = []
        containers = {name: parts.read(part) for name, part in fresh.parts.items() if isinstance(part, dict | list)}
        if not _list_local_tensors(containers):
            return

        trees, _ = fresh.read()
        paths_by_address = defaultdict(list)
        for path, leaf in list_leaves(trees).items():
            if is_dense(leaf) and leaf.numel():
                paths_by_address[leaf.data_ptr()].append(path)

        for paths in paths_by_address.values():
            if filled := next((path for path in paths if path[0] in containers), None):
                self._pairs += [(filled, other) for other in paths if other != filled]

    def check(self, dense: Leaves) -> None:
        """Judge the tensors of a save."""
        for path, other in self._pairs:
            if path not in dense or other not in dense or dense[path].data_ptr() == dense[other].data_ptr():
                continue

            are_tied_weights = path[0] == other[0] and torch.equal(dense[path], dense[other])  # as in an average
            if not are_tied_weights:
                raise TrainingRefused(
                    f"A resume could not load the tensor at {describe(path)}, because it shared its memory with "
                    f"{describe(other)} when the loop began. Begin with a clone() of each tensor."
                )


class LastingPasses:
    """Finds a ``DataLoader`` whose pass goes on from one step of ``steps()`` to the next. A resume would restart it."""

    def __init__(self) -> None:
        self.step = 0
        self._last_steps: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
        """By a loader's iterator: the step that has last taken a batch from it."""

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Within this context, such a batch raises. Another thread may be an evaluation, and is left alone."""
        take_batch = _BaseDataLoaderIter.__next__
        thread = threading.get_ident()
        is_watching = True

        @wraps(take_batch)
        def take_watched_batch(batches: Any) -> Any:
            if is_watching and threading.get_ident() == thread:
                self._check(batches)
            return take_batch(batches)

        _BaseDataLoaderIter.__next__ = take_watched_batch
        try:
            yield
        finally:
            is_watching = False
            if _BaseDataLoaderIter.__next__ is take_watched_batch:  # a profiler may have wrapped it since
                _BaseDataLoaderIter.__next__ = take_batch

    def _check(self, batches: Any) -> None:
        is_new_pass = not batches._num_yielded  # a loader that keeps its processes also keeps its iterator
        if not is_new_pass and self._last_steps.get(batches) == self.step - 1:
            raise TrainingRefused(
                "The script takes batches of one DataLoader in consecutive steps of checkpoints.steps(). A resume "
                "would begin at that loader's first batch. Loop over checkpoints.enumerate(loader) instead, within "
                "checkpoints.epochs() if the job has several epochs."
            )
        self._last_steps[batches] = self.step
