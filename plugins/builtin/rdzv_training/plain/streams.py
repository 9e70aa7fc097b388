"""Keeps a resume from taking a stream in the dict to its position twice: by its state, and by reading it."""

from __future__ import annotations

import copyreg
import io
import pickle
from collections.abc import Iterator
from typing import Any

import torch
from torch.utils.data import IterableDataset

from rdzv_launcher.for_training import TrainingRefused
from rdzv_training.plain import parts
from rdzv_training.plain.checksums import sum_tensors
from rdzv_training.plain.passes import Pass
from rdzv_training.plain.records import Moment
from rdzv_training.plain.state import State
from rdzv_training.plain.trees import has_tensors
from rdzv_training.state.loaders import has_state, is_torchs_stream


def watch_named_streams(state: State, this: Pass) -> Iterator[Any]:
    """Return the batches of the pass. It watches all streams in the dict, because the loader may read a wrapper."""
    batches = this.batches
    if is_torchs_stream(this.loader) and not has_state(this.loader):
        for name, stream in _list_streams(state).items():
            batches = _watch(name, stream, batches, is_wrapped=stream is not this.loader.dataset, start=this.index)
    return batches


def omit_arrived_streams(moment: Moment, state: State) -> Moment:
    """Return the moment without the streams that are in its state already, because they have been read up to it.

    Many streams apply a loaded state at their next ``iter()``. The next epoch would then begin at that position.
    """
    saved = moment["values"]
    arrived = {
        name
        for name, stream in _list_streams(state).items()
        if name in saved and _encode(saved[name]) == _encode(parts.read(stream))
    }
    return moment | {"values": {name: tree for name, tree in saved.items() if name not in arrived}}


def _list_streams(state: State) -> dict[str, Any]:
    return {name: part for name, part in state.parts.items() if isinstance(part, IterableDataset)}


def _watch(name: str, stream: Any, batches: Iterator[Any], *, is_wrapped: bool, start: int) -> Iterator[Any]:
    """Refuse a state that does more than count epochs. A count moves once in a pass, and perhaps with its last batch.

    The loader's own stream has its move at the start of the pass, perhaps in ``iter()``, where we do not see it.
    """
    move_count = int(start > 0 and not is_wrapped)
    before = _encode(parts.read(stream))

    for index, batch in enumerate(batches, start):
        tree = parts.read(stream)
        has_moved = (index == 0 and not is_wrapped) or _encode(tree) != before
        if move_count > 1 or (has_moved and has_tensors(tree)):  # a moment has no tensors
            raise TrainingRefused(
                f"A resume could not rewind the stream {name!r}, because its DataLoader has no state. Use torchdata's "
                "StatefulDataLoader. If the stream keeps nothing from one epoch to the next, you can leave it out of "
                "the dict instead."
            )
        move_count += has_moved

        yield batch
        before = _encode(parts.read(stream))  # the script may change it in a step


def _encode(tree: Any) -> bytes:
    """Return bytes that are equal for equal states. A ``repr()`` may have an address, and so has a tensor's pickle."""
    file = io.BytesIO()
    pickler = pickle.Pickler(file)
    pickler.dispatch_table = copyreg.dispatch_table | {torch.Tensor: _reduce_to_sum}
    pickler.dump(tree)
    return file.getvalue()


def _reduce_to_sum(tensor: torch.Tensor) -> tuple[Any, ...]:
    return dict, (sum_tensors({(): tensor}),)
