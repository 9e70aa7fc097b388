"""What ``weights_only`` needs for a checkpoint that has callbacks among its hyperparameters.

The script's own objects show which classes a checkpoint may contain. But they show neither what an earlier release has
pickled, nor the methods that are replaced only after the training has begun.
"""

from __future__ import annotations

import pickle
from collections import deque
from collections.abc import Iterable
from contextlib import AbstractContextManager
from typing import Any

import torch

from rdzv_training.lightning.resume.private import START_PASS, WRAPPED_IN_CALLBACKS
from rdzv_training.state.safe_loading import Used
from rdzv_training.trainers.training import Training

_DEQUE = "collections.deque"
_LOADING = "rdzv_launcher.worker.loading.Loading"

_FORMER_MODULES = {
    "rdzv_training.lightning.callback": ["rdzv_launcher.worker.lightning", "rdzv_core.worker.lightning"],
    "rdzv_training.lightning.files.arranging": ["rdzv_launcher.worker.trainer_checkpoints.lightning.arranging"],
    "rdzv_training.lightning.files.callback": [
        "rdzv_launcher.worker.trainer_checkpoints.lightning",
        "rdzv_launcher.worker.trainer_checkpoints.lightning.callback",
    ],
    "rdzv_training.trainers.resuming": ["rdzv_launcher.worker.resuming", "rdzv_core.worker.resuming"],
    "rdzv_training.trainers.training": ["rdzv_launcher.worker.training", "rdzv_core.worker.training"],
}
"""The names of our modules in stored checkpoints. torch allows a class by its name."""


def allow_hyperparameters(values: Iterable[object]) -> AbstractContextManager[None]:
    """Within this context, ``torch.load`` accepts these values, as any release has saved them during a training."""
    used = Used.by(values)
    for method in _list_replaced_methods(used.classes):
        used.add_method(method)

    for kind in used.classes | {part for part in used.definitions if isinstance(part, type)}:
        for module in _FORMER_MODULES.get(kind.__module__, []):
            used.globals.add((kind, f"{module}.{kind.__name__}"))

    # A name has only one meaning in a file, so the script's own deques come first.
    allowed = [*used.classes, *used.globals, *torch.serialization.get_safe_globals()]
    has_own_deques = deque in allowed or (deque, _DEQUE) in allowed
    if Training in used.classes and not has_own_deques:
        used.globals.update(_make_stand_ins_for_loading())
    return used.allowed()


def _list_replaced_methods(classes: Iterable[Any]) -> list[Any]:
    """Return the methods of these classes that a training sets on their objects. A pickle fetches them by name."""
    methods = []
    for kind in classes:
        methods += [getattr(kind, name) for name in (*WRAPPED_IN_CALLBACKS, START_PASS) if hasattr(kind, name)]

        # Each callback refers to the LightningModule, on which DDP's strategy sets forward().
        if hasattr(kind, "training_step") and hasattr(kind, "forward"):
            methods.append(kind.forward)
    return methods


def _make_stand_ins_for_loading() -> list[tuple[Any, str]]:
    """Return what reads past the ``Loading`` that 0.1.27 has pickled within ``RendezvousCallback``, for one file.

    It contains deques, which ``weights_only`` cannot fill. Only within a ``Loading``, they become lists. Each stand-in
    comes with the name that it has in the file.
    """
    is_within_loading = False

    class FormerLoading:
        def __new__(cls) -> FormerLoading:
            nonlocal is_within_loading
            is_within_loading = True
            return super().__new__(cls)

        def __setstate__(self, _state: object) -> None:
            nonlocal is_within_loading
            is_within_loading = False

    def make_list(*_: object) -> list[Any]:
        if not is_within_loading:
            raise pickle.UnpicklingError(f"The file contains a {_DEQUE}, which no object of the script uses.")
        return []

    return [(FormerLoading, _LOADING), (make_list, _DEQUE)]
