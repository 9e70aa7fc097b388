"""Refuses a stream in the dict if a resume would take it to its position twice: by its state, and by reading it."""

from __future__ import annotations

import copyreg
import io
import pickle
from collections.abc import Iterator
from typing import Any

import torch
from torch.utils.data import IterableDataset

from rdzv_launcher.for_training import TrainingRefused
from rdzv_training.plain import parts, passes
from rdzv_training.plain.checksums import sum_tensors
from rdzv_training.plain.passes import Pass
from rdzv_training.plain.state import State
from rdzv_training.plain.trees import has_tensors


def watch_named_streams(state: State, this: Pass) -> Iterator[Any]:
    """Return the batches of the pass. It watches all streams in the dict, because the loader may read a wrapper."""
    batches = this.batches
    if passes.has_indices(this.loader) or passes.resumes_itself(this.loader):
        return batches

    for name, part in state.parts.items():
        if isinstance(part, IterableDataset):
            batches = _watch(name, part, batches, this.index)
    return batches


def _watch(name: str, stream: Any, batches: Iterator[Any], first_index: int) -> Iterator[Any]:
    """A stream may count its epochs with the first batch or the last, unless it has tensors: no moment rewinds them."""
    before = _encode_state(stream)
    must_be_over = False
    for index, batch in enumerate(batches, first_index):
        has_moved = _encode_state(stream) != before
        if must_be_over or (has_moved and has_tensors(parts.read(stream))):
            raise TrainingRefused(
                f"A resume could not rewind the stream {name!r}, because its loader has no state. Leave that stream "
                "out of the dict. To resume it from its own state, use torchdata's StatefulDataLoader."
            )
        must_be_over = has_moved and index > 0

        yield batch
        before = _encode_state(stream)  # the script may change it in a step


def _encode_state(stream: Any) -> bytes:
    """Return bytes that are equal for equal states. A ``repr()`` may have an address, and so has a tensor's pickle."""
    file = io.BytesIO()
    pickler = pickle.Pickler(file)
    pickler.dispatch_table = copyreg.dispatch_table | {torch.Tensor: _reduce_to_sum}
    pickler.dump(parts.read(stream))
    return file.getvalue()


def _reduce_to_sum(tensor: torch.Tensor) -> tuple[Any, ...]:
    return dict, (sum_tensors({(): tensor}),)
