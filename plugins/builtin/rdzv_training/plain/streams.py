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
from rdzv_training.plain import parts
from rdzv_training.plain.checksums import sum_tensors
from rdzv_training.plain.passes import Pass
from rdzv_training.plain.state import State
from rdzv_training.plain.trees import has_tensors
from rdzv_training.state.loaders import has_state, is_torchs_stream


def watch_named_streams(state: State, this: Pass) -> Iterator[Any]:
    """Return the batches of the pass. It watches all streams in the dict, because the loader may read a wrapper."""
    batches = this.batches
    if is_torchs_stream(this.loader) and not has_state(this.loader):
        for name, part in state.parts.items():
            if isinstance(part, IterableDataset):
                batches = _watch(name, part, batches, is_wrapped=part is not this.loader.dataset, index=this.index)
    return batches


def _watch(name: str, stream: Any, batches: Iterator[Any], *, is_wrapped: bool, index: int) -> Iterator[Any]:
    """A stream may count its epochs: once, and with the last batch. No moment could rewind a state with tensors."""
    # The loader's own stream has that one move at the start of its pass, perhaps in iter(), where we do not see it.
    has_counted = not is_wrapped and index > 0
    before = _encode_state(stream) if is_wrapped or has_counted else None
    must_be_over = False

    for batch in batches:
        has_moved = _encode_state(stream) != before
        if must_be_over or (has_moved and has_tensors(parts.read(stream))):
            raise TrainingRefused(
                f"A resume could not rewind the stream {name!r}, because its DataLoader has no state. Leave that "
                "stream out of the dict. To resume it from its own state, use torchdata's StatefulDataLoader."
            )
        must_be_over = has_moved and has_counted
        has_counted |= has_moved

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
