"""What ``weights_only`` needs for a checkpoint that has callbacks among its hyperparameters.

The script's own objects show which classes a checkpoint may contain. But they show neither what an earlier release has
pickled, nor the methods that are replaced only after the training has begun.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterable
from typing import Any

from rdzv_launcher.worker.resumes.lightning.private import WRAPPED_IN_CALLBACKS

DEQUE = "collections.deque"
_LOADING = "rdzv_launcher.worker.loading.Loading"


def list_replaced_methods(classes: Iterable[Any]) -> list[Any]:
    """Return the methods of these classes that a training sets on their objects. A pickle fetches them by name."""
    methods = []
    for kind in classes:
        methods += [getattr(kind, name) for name in WRAPPED_IN_CALLBACKS if hasattr(kind, name)]

        # Each callback refers to the LightningModule, on which DDP's strategy sets forward().
        if hasattr(kind, "training_step") and hasattr(kind, "forward"):
            methods.append(kind.forward)
    return methods


def make_stand_ins_for_loading() -> list[tuple[Any, str]]:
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
            raise pickle.UnpicklingError(f"The file contains a {DEQUE}, which no object of the script uses.")
        return []

    return [(FormerLoading, _LOADING), (make_list, DEQUE)]
