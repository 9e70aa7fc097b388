"""Loads our files with ``weights_only``, and refuses at a save what a resume could not load."""

from __future__ import annotations

import io
import sys
from pathlib import Path
from typing import IO, Any

import torch

from rdzv_launcher.for_training import TrainingRefused
from rdzv_training.plain.trees import PLAIN_TYPES, Leaves, describe, is_dense, is_sharded
from rdzv_training.state.safe_loading import Used, make_pickle_module


class AcceptedClasses:
    """A checkpoint may contain the classes that the state has before its first load, and NumPy's numbers."""

    def __init__(self, fresh: Leaves) -> None:
        values = [leaf for leaf in fresh.values() if _is_unusual(leaf)] + list(_select_unusual_keys(fresh).values())
        if numpy := sys.modules.get("numpy"):
            values += [numpy.zeros(1), *(numpy.dtype(code).type(0) for code in "?bBhHiIlLqQefdFD")]
        self._used = Used.by(values)
        self._checked_numpy_types: set[object] = set()

    def load(self, file: Path | IO[bytes]) -> Any:
        """Return the content of a file, with its tensors in the host's memory."""
        with self._used.allowed():
            return torch.load(file, map_location="cpu", weights_only=True)

    def require_loadable(self, leaves: Leaves, unusual: Leaves) -> None:
        """Raise now, because at the resume it is too late. ``unusual`` are those leaves for which that is in doubt."""
        for path, value in [*unusual.items(), *_select_unusual_keys(leaves).items()]:
            # A history may have thousands of NumPy's numbers, and an array may be large.
            is_numeric = type(value).__module__ == "numpy" and getattr(value, "dtype", object) != object  # noqa: E721
            numpy_type = (type(value), value.dtype) if is_numeric else None
            if numpy_type in self._checked_numpy_types:
                continue

            self._try_round_trip(describe(path), value)
            if numpy_type:
                self._checked_numpy_types.add(numpy_type)

    def _try_round_trip(self, place: str, value: object) -> None:
        file = io.BytesIO()
        try:
            # A script may have replaced torch.save and torch.load, to follow its checkpoints.
            torch.serialization.save(value, file, pickle_module=make_pickle_module())
            with self._used.allowed():
                torch.serialization.load(io.BytesIO(file.getvalue()), map_location="cpu", weights_only=True)
        except Exception as error:  # a pickle runs the code of the value's class
            raise TrainingRefused(
                f"A resume could not load the {type(value).__name__} at {place}. Use tensors, numbers, texts, lists "
                "and dicts, or allow your own class with torch.serialization.add_safe_globals()."
            ) from error


def _is_unusual(leaf: Any) -> bool:
    return type(leaf) not in PLAIN_TYPES and not is_dense(leaf) and not is_sharded(leaf)


def _select_unusual_keys(leaves: Leaves) -> Leaves:
    """Return the keys that are not plain values, such as those of an enumeration, each by its own path."""
    if PLAIN_TYPES.issuperset({type(key) for path in leaves for key in path}):
        return {}
    return {path[:end]: key for path in leaves for end, key in enumerate(path, 1) if type(key) not in PLAIN_TYPES}
