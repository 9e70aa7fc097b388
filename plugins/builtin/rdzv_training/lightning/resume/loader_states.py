"""Turns the states of one rank's loaders into text, and back. Lightning itself saves only the states of rank 0."""

from __future__ import annotations

import base64
import io
import pickle
from typing import Any

import torch

from rdzv_launcher.for_training import TrainingRefused
from rdzv_training.state.safe_loading import allow_classes_in, make_pickle_module


def encode(states: list[Any]) -> str:
    """Return a text for a checkpoint."""
    file = io.BytesIO()
    # A script may have replaced torch.save, to follow its checkpoints.
    torch.serialization.save(states, file, pickle_module=make_pickle_module())
    return base64.b64encode(file.getvalue()).decode()


def decode(text: str, accepted: list[Any], *, weights_only: bool | None) -> list[Any]:
    """Return the states in ``text``. Pass the ``weights_only`` with which Lightning has loaded the checkpoint.

    The classes of the ``accepted`` values count as allowed. Even so, torch cannot restore a container such as a deque.

    Raises:
        TrainingRefused: They contain a class that the script has not allowed.
    """
    try:
        with allow_classes_in(accepted):
            return list(torch.load(io.BytesIO(base64.b64decode(text)), weights_only=weights_only))
    except pickle.UnpicklingError as error:
        raise TrainingRefused(
            "The saved state of this rank's data loader contains objects that torch does not load by default. If you "
            "trust the checkpoint, pass weights_only=False to trainer.fit()."
        ) from error
