"""Turns the states of one rank's loaders into text, and back. Lightning itself saves only the states of rank 0."""

from __future__ import annotations

import base64
import io
import pickle
from contextlib import suppress
from typing import Any

import torch

from rdzv_launcher.worker.refusal import TrainingRefused


def encode(states: list[Any]) -> str:
    """Return a text for a checkpoint."""
    return base64.b64encode(_serialize(states)).decode()


def decode(text: str, states_of_rank_0: list[Any]) -> list[Any]:
    """Return the states in ``text``.

    They may contain the classes in ``states_of_rank_0``, which the script has let Lightning load from the same file.
    So a file cannot bring in a class past ``weights_only``.

    Raises:
        TrainingRefused: They contain another class that the script has not allowed.
    """
    data = base64.b64decode(text)
    with suppress(pickle.UnpicklingError):
        return list(torch.load(io.BytesIO(data), weights_only=True))

    unknown = _find_unsafe_names(data) - _find_unsafe_names(_serialize(states_of_rank_0))
    if unknown:
        raise TrainingRefused(
            f"The saved state of this rank's data loader contains {', '.join(sorted(unknown))}, which torch does not "
            "load by default. If you trust the checkpoint, call torch.serialization.add_safe_globals() for these."
        )
    return list(torch.load(io.BytesIO(data), weights_only=False))


def _serialize(states: list[Any]) -> bytes:
    file = io.BytesIO()
    torch.serialization.save(states, file)  # a script may have replaced torch.save, to follow its checkpoints
    return file.getvalue()


def _find_unsafe_names(data: bytes) -> set[str]:
    return set(torch.serialization.get_unsafe_globals_in_checkpoint(io.BytesIO(data)))
