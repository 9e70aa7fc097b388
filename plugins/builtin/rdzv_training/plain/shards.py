"""Writes and reads DTensors in the format of ``torch.distributed.checkpoint``, called DCP.

``dcp.save()`` gathers the places of all shards after it has written them, which needs a collective in the writing
thread. Here each place is computed beforehand. A *chunk* is one rank's piece of a tensor.
"""

from __future__ import annotations

import pickle
import warnings
from collections import defaultdict
from collections.abc import Collection
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed import tensor as dtensor
from torch.distributed.checkpoint import metadata
from torch.distributed.checkpoint.filesystem import _StorageInfo

from rdzv_launcher.for_training import TrainingRefused
from rdzv_training.checkpoints.ranks import Ranks
from rdzv_training.checkpoints.storage import dcp_reader
from rdzv_training.plain.checksums import sum_tensors
from rdzv_training.plain.trees import Leaves, TreePath, describe, is_sharded

type _Tensor = tuple[TreePath, int]
"""A path, and the first rank of the mesh. In a pipeline, the same path means another tensor in each stage."""


class Chunk(NamedTuple):
    """What rank 0 must know of a chunk."""

    tensor: _Tensor
    shape: tuple[int, ...]
    """Of the whole tensor."""
    dtype: torch.dtype
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]
    checksum: int | None
    """Only if the mesh lacks some ranks, which may then have the same tensor."""


class Plan(NamedTuple):
    """What becomes of a path that several meshes have. The first of them writes it under its plain name."""

    omitted: set[_Tensor]
    """These equal the tensor of the first mesh."""
    renamed: set[_Tensor]
    """These differ from it."""
    is_tied_to_world: bool


class ShardWriter:
    """Plans and writes this rank's file. Rank 0 also writes the index of all files."""

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._chunks: list[Chunk] | None = None
        self._chunks_by_rank: list[Any] = [None] * ranks.world
        self.plan = Plan(set(), set(), is_tied_to_world=False)

    def prepare(self, tensors: Leaves) -> Leaves:
        """On all ranks: return the local tensors that this rank must write. Only rank 0 may pass dense tensors."""
        local_tensors = {path: local for path, each in tensors.items() if (local := _find_own(path, each)) is not None}
        may_recur = {path: each for path, each in local_tensors.items() if self._may_recur(tensors[path])}
        checksums = sum_tensors(may_recur)
        chunks = [_describe_chunk(path, tensors[path], checksums.get(path)) for path in local_tensors]

        if self._ranks.is_true_on_any(chunks != self._chunks):
            self._chunks = chunks
            self._agree_on_plan()
        return {chunk.tensor[0]: local_tensors[chunk.tensor[0]] for chunk in self._omit_duplicates(chunks)}

    def _may_recur(self, tensor: Any) -> bool:
        return is_sharded(tensor) and tensor.device_mesh.size() < self._ranks.world

    def _agree_on_plan(self) -> None:
        is_rank_0 = self._ranks.rank == 0
        dist.gather_object(self._chunks, self._chunks_by_rank if is_rank_0 else None)
        message = [make_plan(self._chunks_by_rank) if is_rank_0 else self.plan]
        dist.broadcast_object_list(message, 0)
        [self.plan] = message

    def _omit_duplicates(self, chunks: list[Chunk]) -> list[Chunk]:
        return [chunk for chunk in chunks if chunk.tensor not in self.plan.omitted]

    def describe_tensors(self, sharded: Leaves, models: Collection[str]) -> dict[TreePath, dict[str, Any]]:
        """Return how :func:`read` finds and cuts each DTensor.

        A fresh optimizer has no moments. So each tensor names a *pattern*, if possible in a model, that has its mesh.
        """
        by_layout: dict[Any, TreePath] = {}
        by_mesh: dict[Any, TreePath] = {}
        for path in sorted(sharded, key=lambda path: path[0] not in models):
            tensor = sharded[path]
            by_mesh.setdefault(tensor.device_mesh, path)
            if path[0] in models:
                by_layout.setdefault((tensor.device_mesh, tensor.placements), path)

        descriptions = {}
        for path, tensor in sharded.items():
            pattern = by_layout.get((tensor.device_mesh, tensor.placements))
            descriptions[path] = {
                "key": ".".join(self._name((path, _find_first_rank(tensor.device_mesh)))),
                "pattern": pattern or by_mesh[tensor.device_mesh],
                "dimensions": None if pattern else [getattr(each, "dim", None) for each in tensor.placements],
            }
        return descriptions

    def _name(self, tensor: _Tensor) -> tuple[str, ...]:
        (part, *keys), first_rank = tensor
        return f"{part}@{first_rank}" if tensor in self.plan.renamed else part, *map(str, keys)

    def write(self, folder: Path, tensors: Leaves) -> None:
        """Write what :meth:`prepare` has returned, or copies of it. This is no collective."""
        with (folder / _name_file(self._ranks.rank)).open("xb") as file:
            for chunk in self._omit_duplicates(self._chunks or []):
                path, _ = chunk.tensor
                end = file.tell() + _count_file_bytes(chunk.sizes, chunk.dtype)
                torch.save(_make_compact(tensors[path]), file)
                if file.tell() != end:
                    raise RuntimeError(f"torch has saved {describe(path)} with another size than was planned for it.")

        if self._ranks.rank == 0:
            with (folder / ".metadata").open("xb") as file:
                pickle.dump(self._make_index(), file)

    def _make_index(self) -> Any:
        index = metadata.Metadata({}, planner_data={}, storage_data={})
        for rank, chunks in enumerate(self._chunks_by_rank):
            start = 0
            for chunk in self._omit_duplicates(chunks):
                name = self._name(chunk.tensor)
                key = ".".join(name)
                index.planner_data[key] = name

                whole = metadata.TensorStorageMetadata(
                    metadata.TensorProperties(chunk.dtype), torch.Size(chunk.shape), []
                )
                place = metadata.ChunkStorageMetadata(torch.Size(chunk.offsets), torch.Size(chunk.sizes))
                index.state_dict_metadata.setdefault(key, whole).chunks.append(place)

                length = _count_file_bytes(chunk.sizes, chunk.dtype)
                index.storage_data[metadata.MetadataIndex(key, chunk.offsets)] = _StorageInfo(
                    _name_file(rank), start, length
                )
                start += length
        return index


def make_plan(chunks_by_rank: list[list[Chunk]]) -> Plan:
    """Compare the tensors that different meshes have at the same path."""
    contents: dict[_Tensor, set[object]] = defaultdict(set)
    for chunks in chunks_by_rank:
        for chunk in chunks:
            contents[chunk.tensor].add(chunk[1:])

    omitted, renamed = set(), set()
    first_rank_by_path: dict[TreePath, int] = {}
    for tensor in sorted(contents, key=lambda tensor: tensor[1]):
        path, own_first_rank = tensor
        first_rank = first_rank_by_path.setdefault(path, own_first_rank)
        if first_rank == own_first_rank:
            continue
        if contents[tensor] == contents[path, first_rank]:
            omitted.add(tensor)
        else:
            renamed.add(tensor)

    does_rank_0_lack_some = any(first_rank_by_path.values())
    return Plan(omitted, renamed, is_tied_to_world=bool(renamed) or does_rank_0_lack_some)


def _find_own(path: TreePath, tensor: Any) -> torch.Tensor | None:
    """Return this rank's chunk; None if it is empty, or if a lower rank of the mesh has the same one."""
    if not is_sharded(tensor):
        return tensor
    if any(placement.is_partial() for placement in tensor.placements):
        raise TrainingRefused(
            f"The DTensor at {describe(path)} is a sum that the ranks have not yet added up, so a resume could not "
            "load it. Keep the result of its full_tensor() instead."
        )

    coordinates = tensor.device_mesh.get_coordinate()
    if coordinates is None:
        return None
    if any(place > 0 and how.is_replicate() for place, how in zip(coordinates, tensor.placements, strict=True)):
        return None

    local = tensor.detach().to_local()
    is_only_chunk_of_empty_tensor = not tensor.numel() and not any(coordinates)
    return local if local.numel() or is_only_chunk_of_empty_tensor else None


def _describe_chunk(path: TreePath, tensor: Any, checksum: int | None) -> Chunk:
    shape = tuple(tensor.shape)
    if not is_sharded(tensor):
        return Chunk((path, 0), shape, tensor.dtype, (0,) * len(shape), shape, checksum)

    [own] = tensor.__create_chunk_list__()
    first_rank = _find_first_rank(tensor.device_mesh)
    return Chunk((path, first_rank), shape, tensor.dtype, tuple(own.offsets), tuple(own.sizes), checksum)


@cache
def _find_first_rank(mesh: Any) -> int:
    return int(mesh.mesh.min())


def _make_compact(tensor: torch.Tensor) -> torch.Tensor:
    """Return the tensor in the form whose size :func:`_count_file_bytes` knows."""
    usual_strides = torch.empty(tensor.shape, device="meta").stride()
    is_compact = tensor.stride() == usual_strides and tensor.untyped_storage().nbytes() == tensor.nbytes
    if tensor.is_cpu and is_compact:
        return tensor.detach()
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu").copy_(tensor.detach())


class _CountingFile:
    """A file that keeps only its length."""

    length = 0

    def write(self, data: bytes) -> None:
        self.length += len(data)

    def seek(self, distance: int, _whence: int) -> None:
        self.length += distance

    def flush(self) -> None:
        """torch calls this."""


@cache
def _count_file_bytes(sizes: tuple[int, ...], dtype: torch.dtype) -> int:
    file = _CountingFile()
    with torch.serialization.skip_data():
        torch.serialization.save(torch.empty(sizes, dtype=dtype, device="cpu"), file)
    return file.length


def _name_file(rank: int) -> str:
    return f"__{rank}_0.distcp"


def read(checkpoint: str, descriptions: dict[TreePath, dict[str, Any]], live: Leaves) -> Leaves:
    """Return the DTensors at these paths, cut for this job's meshes. This is no collective.

    It loads into the ``live`` tensors where they exist, because a GPU may have no room for a second model.
    """
    reader = dcp_reader(checkpoint)
    saved_by_key = reader.read_metadata().state_dict_metadata

    targets = {}
    for path, description in descriptions.items():
        saved = saved_by_key[description["key"]]
        own = live.get(path)
        if isinstance(own, torch.Tensor) and (own.shape, own.dtype) == (saved.size, saved.properties.dtype):
            targets[path] = own.detach()
        else:
            targets[path] = _allocate(saved, live.get(description["pattern"]), description["dimensions"])

    by_key = {descriptions[path]["key"]: target for path, target in targets.items()}
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "torch.distributed is disabled")  # torch says that because of no_dist
        dcp.load(by_key, storage_reader=reader, no_dist=True)
    return targets


def _allocate(saved: Any, pattern: Any, dimensions: list[int | None] | None) -> torch.Tensor:
    if not is_sharded(pattern):  # the script no longer shards its model
        return torch.empty(saved.size, dtype=saved.properties.dtype)

    placements = pattern.placements
    if dimensions is not None:
        placements = [dtensor.Replicate() if each is None else dtensor.Shard(each) for each in dimensions]
    return dtensor.empty(
        saved.size, dtype=saved.properties.dtype, device_mesh=pattern.device_mesh, placements=placements
    )
