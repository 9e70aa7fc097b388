"""Saves the script's objects. The training stops while they are compared and copied, and a thread writes the copies."""

from __future__ import annotations

import copy
import threading
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import torch

from rdzv_launcher.for_training import TrainingRefused
from rdzv_training.checkpoints.ranks import Ranks
from rdzv_training.checkpoints.saver import WITHDRAWN
from rdzv_training.plain import checksums, records
from rdzv_training.plain.copies import Buffers, Copies
from rdzv_training.plain.loadable import AcceptedClasses
from rdzv_training.plain.records import Position, Record, Way
from rdzv_training.plain.refusals import SeparatedTensors
from rdzv_training.plain.state import EXTRAS, State
from rdzv_training.plain.trees import PLAIN_TYPES, Leaves, TreePath, is_dense, is_sharded, list_leaves, replace_leaves
from rdzv_training.state.optimizers import count_weight_types
from rdzv_training.state.safe_loading import save_loadably
lazy from rdzv_training.plain import shards  # it takes a second

_VERDICT_SECONDS = 0.5
"""How long a written save waits for its verdict. A script that leaves its loop at the top of the body needs less."""


class Verdict:
    """Whether a save counts. It does unless the script leaves its loop without training on another batch.

    A resume from there would run no batch, and the code after the loop would lack that batch's variables.
    """

    def __init__(self) -> None:
        self._is_given = threading.Event()
        self.is_withdrawn = False

    @property
    def is_open(self) -> bool:
        """Whether the save may still be withdrawn."""
        return not self._is_given.is_set()

    def give(self, *, counts: bool) -> None:
        """Only the first call has an effect."""
        if self.is_open:
            self.is_withdrawn = not counts
            self._is_given.set()

    def wait(self) -> None:
        """A step may take long, and a fault within it must not cost this save."""
        self._is_given.wait(_VERDICT_SECONDS)
        self._is_given.set()


@dataclass(slots=True)
class _SortedLeaves:
    """The leaves that are not plain values, by the way in which they are saved."""

    dense: Leaves = field(default_factory=dict)
    sharded: Leaves = field(default_factory=dict)
    unusual: Leaves = field(default_factory=dict)

    @classmethod
    def sort(cls, leaves: Leaves) -> _SortedLeaves:
        result = cls()
        for path, leaf in leaves.items():
            if is_dense(leaf):
                result.dense[path] = leaf
            elif is_sharded(leaf):
                result.sharded[path] = leaf
            elif type(leaf) not in PLAIN_TYPES:
                result.unusual[path] = leaf
        return result


class Writer:
    """One rank's part of each save. Only one save may run at a time."""

    def __init__(self, ranks: Ranks, fresh: State, accepted: AcceptedClasses) -> None:
        """``fresh`` is the state as a restart will find it: before any load or step."""
        self._ranks = ranks
        self._accepted = accepted
        self._fresh_kinds = _list_kinds(fresh)
        self._fresh_group_counts = {name: len(each.param_groups) for name, each in fresh.optimizers.items()}
        self._separated_tensors = SeparatedTensors(fresh)
        self._buffers = Buffers(ranks)
        self._shard_writer: shards.ShardWriter | None = None
        self._thread = ThreadPoolExecutor(1, "rdzv-writer")

    def save(
        self, folder: Path, *, state: State, used_by: Iterable[Any], position: Position, way: Way, verdict: Verdict
    ) -> Future[object]:
        """On all ranks: begin to write. ``used_by`` are the optimizers that have used up their gradients."""
        self._require_same_kinds(state)
        trees, extras = state.read(used_by=used_by)
        all_leaves = list_leaves(trees)
        leaves = _SortedLeaves.sort(all_leaves)
        self._accepted.require_loadable(all_leaves, leaves.unusual)
        self._require_loadable_way(way)
        self._separated_tensors.check(leaves.dense)

        shared, is_tied_to_world = self._compare_ranks(state, trees, leaves.dense)
        own = {path: tensor for path, tensor in leaves.dense.items() if path not in shared}
        chunks, descriptions = self._prepare_shards(state, leaves)
        if self._shard_writer and self._shard_writer.plan.is_tied_to_world:
            is_tied_to_world = True

        # Without memory for the copies, the live tensors are written before the training goes on.
        tensors = own | chunks
        copies = self._buffers.copy(tensors)
        if copies is not None:
            tensors = copies.tensors

        # None stands for what rank 0's file or the shards contain.
        lacking = dict.fromkeys([*shared, *leaves.sharded])
        trees = replace_leaves(trees, tensors | lacking | _copy_values(leaves.unusual))

        on_device = [path for path, each in leaves.dense.items() if not each.is_cpu and not _moves_itself(state, path)]
        record = Record(
            world=self._ranks.world,
            is_tied_to_world=is_tied_to_world,
            position=position,
            way=way,
            names=list(self._fresh_kinds),
            weight_types=count_weight_types(state.optimizers.values()),
            added_groups=self._list_added_groups(state, extras.model_parameters),
            trees=trees if self._ranks.rank else None,
            shared=list(shared),
            shards=descriptions,
            on_device=on_device,
        )
        write = partial(self._write_files, folder, trees, record, tensors, is_in_background=copies is not None)
        if copies is None:
            write()
        return self._thread.submit(_finish_save, copies, write, verdict)

    def release(self) -> None:
        """Give back the memory of the copies."""
        self._buffers.release()

    # --- what a resume could not load

    def _require_same_kinds(self, state: State) -> None:
        changed = {name for name, _ in _list_kinds(state).items() ^ self._fresh_kinds.items()}
        if changed:
            raise TrainingRefused(
                f"A resume could not load {min(changed)!r}, because the dict had another kind of object there when the "
                "loop began. Create all objects before the loop."
            )

    def _require_loadable_way(self, way: Way) -> None:
        moments = [moment for moment in (way.at_epoch, way.at_pass, way.at_save) if moment]
        loader = {"state": way.loader_state, "samplers": [moment["samplers"] for moment in moments]}
        for tree in ({"the loader": loader}, *(moment["values"] for moment in moments)):
            leaves = list_leaves(tree)
            self._accepted.require_loadable(leaves, _SortedLeaves.sort(leaves).unusual)

    def _list_added_groups(self, state: State, parameters: list[Any]) -> dict[str, dict[int, list[int]]]:
        added: dict[str, dict[int, list[int]]] = {}
        for name, optimizer in state.optimizers.items():
            for number in range(self._fresh_group_counts[name], len(optimizer.param_groups)):
                place_by_id = {id(parameter): place for place, parameter in enumerate(parameters)}
                ids = [id(parameter) for parameter in optimizer.param_groups[number]["params"]]
                if not all(each in place_by_id for each in ids):
                    raise TrainingRefused(
                        f"A resume could not find the parameters that were added to {name!r}. Name their model in the "
                        "dict."
                    )
                added.setdefault(name, {})[number] = [place_by_id[each] for each in ids]
        return added

    # --- who writes what

    def _compare_ranks(self, state: State, trees: dict[str, Any], dense: Leaves) -> tuple[set[TreePath], bool]:
        """Return the tensors that rank 0 writes for this rank, and whether only this world size can resume."""
        if self._ranks.world == 1:
            return set(), False

        sources = {(name,): trees[name] for name, part in state.parts.items() if _is_source_of_data(part)}
        sums = {path: checksums.sum_value((path, tree)) for path, tree in sources.items()}
        sums |= checksums.sum_tensors(dense)
        equal = checksums.find_shared(sums, self._ranks)
        is_tied_to_world = self._ranks.is_true_on_any(_is_any_irreplaceable(state, sums.keys() - equal))
        return (equal & dense.keys() if self._ranks.rank else set()), is_tied_to_world

    def _prepare_shards(self, state: State, leaves: _SortedLeaves) -> tuple[Leaves, dict[TreePath, dict[str, Any]]]:
        """Return this rank's chunks, and how a resume reads its DTensors."""
        if self._shard_writer is None:
            if not self._ranks.is_true_on_any(bool(leaves.sharded)):
                return {}, {}
            self._shard_writer = shards.ShardWriter(self._ranks)

        # With rank 0's buffers beside the shards, torch's converter finds the whole model.
        sharded_models = {path[0] for path in leaves.sharded} & state.models.keys()
        buffers = {path: each for path, each in leaves.dense.items() if path[0] in sharded_models}
        chunks = self._shard_writer.prepare(leaves.sharded | (buffers if self._ranks.rank == 0 else {}))
        return chunks, self._shard_writer.describe_tensors(leaves.sharded, sharded_models)

    def _write_files(
        self, folder: Path, trees: dict[str, Any], record: Record, tensors: Leaves, *, is_in_background: bool
    ) -> None:
        contents = {records.name_rank_file(self._ranks.rank): records.encode(record)}
        if self._ranks.rank == 0:
            contents |= {records.name_part_file(name): tree for name, tree in trees.items()}

        for file_name, content in contents.items():
            with (folder / file_name).open("xb") as file:
                save_loadably(content, file, in_background=is_in_background)
        if self._shard_writer:
            self._shard_writer.write(folder, tensors)


def _finish_save(copies: Copies | None, write: partial[None], verdict: Verdict) -> object:
    """In the thread. Without copies, the files are written already."""
    if copies is not None:
        copies.wait()
        write()

    verdict.wait()
    return WITHDRAWN if verdict.is_withdrawn else None


def _list_kinds(state: State) -> dict[str, str]:
    """A new object of the same kind is fine, such as a new optimizer for each epoch."""
    return {name: type(part).__name__ for name, part in (state.parts | state.generators).items()}


def _copy_values(values: Leaves) -> Leaves:
    detached = {path: each.detach() if isinstance(each, torch.Tensor) else each for path, each in values.items()}
    return dict(zip(detached, copy.deepcopy(list(detached.values())), strict=True))


def _moves_itself(state: State, path: TreePath) -> bool:
    """Whether the owner of a loaded tensor puts it on the right device."""
    name = path[0]
    is_moment = name in state.optimizers and "param_groups" not in path
    return name == EXTRAS or name in state.models or is_moment


def _is_source_of_data(part: Any) -> bool:
    if isinstance(part, torch.nn.Module | torch.Tensor | dict | list):
        return False
    return hasattr(part, "__iter__") or hasattr(part, "__next__")


def _is_any_irreplaceable(state: State, paths: set[TreePath]) -> bool:
    """Whether rank 0's values cannot stand in for these. For buffers, such as BatchNorm's, and for sums, they can."""
    for name in {path[0] for path in paths} - {EXTRAS}:
        part = state.parts[name]
        if name in state.models:
            # A wrapper for activation checkpointing leaves its prefix out of the tree, so compare the last words.
            parameters = {key.rpartition(".")[2] for key, _ in part.named_parameters()}
            if any(path[0] == name and str(path[1]).rpartition(".")[2] in parameters for path in paths):
                return True
        elif hasattr(part, "zero_grad") or _is_source_of_data(part) or getattr(part, "requires_grad", False):
            return True
    return False
