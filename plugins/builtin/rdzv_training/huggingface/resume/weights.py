"""Makes a resume and ``load_best_model_at_end`` restore every saved weight.

The trainer passes each file of a checkpoint to ``load_state_dict(strict=False)``, and so skips the weights that were
saved under other names. We convert them on that way. So the trainer, or its subclass, still decides what is loaded.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import torch

from rdzv_launcher.for_training import TrainingRefused
from rdzv_training.folders import lookups
from rdzv_training.huggingface.resume import adapters, internals
from rdzv_training.huggingface.resume.conversions import Conversion

_SAFE_FILE = "model.safetensors"
_PICKLED_FILE = "pytorch_model.bin"
_INDEXES = ("model.safetensors.index.json", "pytorch_model.bin.index.json")
_NAMES_IN_AN_ERROR = 3


def repair_loads() -> None:
    """Repair the loads of the calling trainer until its training ends. Only the first of several calls counts.

    After ``add_callback()``, and in a second training, that call follows the resume. Then load again, if need be.
    """
    trainer = internals.calling_trainer()
    if trainer is None or internals.is_wrapped(trainer, internals.LOAD_RESUMED_MODEL):
        return
    internals.wrap(trainer, internals.LOAD_RESUMED_MODEL, partial(_load_resumed_model, trainer))
    internals.wrap(trainer, internals.LOAD_BEST_MODEL, partial(_load_best_model, trainer))

    checkpoint = internals.resumed_checkpoint()
    if checkpoint is not None and _may_have_lost_weights(trainer, checkpoint):
        getattr(trainer, internals.LOAD_RESUMED_MODEL)(checkpoint)


def restore_loads() -> None:
    """Undo :func:`repair_loads`. Its wrappers would keep the trainer alive until a collection of garbage."""
    if (trainer := internals.calling_trainer()) is not None:
        internals.unwrap(trainer, internals.LOAD_RESUMED_MODEL)
        internals.unwrap(trainer, internals.LOAD_BEST_MODEL)


def _load_resumed_model(
    trainer: Any, method: Callable[..., Any], resume_from_checkpoint: str, *args: Any, **kwargs: Any
) -> Any:
    with adapters.keeping_types(trainer):
        if adapters.has_file(resume_from_checkpoint):
            return _load_with_adapter(trainer, resume_from_checkpoint, method, resume_from_checkpoint, *args, **kwargs)

        # A subclass may have added tensors to the file, which it loads itself.
        with _converting(trainer, resume_from_checkpoint, allows_extras=not internals.is_trainers_own(method)):
            return method(resume_from_checkpoint, *args, **kwargs)


def _load_best_model(trainer: Any, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    best = trainer.state.best_model_checkpoint
    if adapters.has_file(best):
        return _load_with_adapter(trainer, best, method, *args, **kwargs)

    # The training may have removed a part of the model since its best step.
    with _converting(trainer, best, allows_extras=True):
        return method(*args, **kwargs)


def _load_with_adapter(trainer: Any, checkpoint: str, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Let the trainer load the adapter if it can, and then load the rest. If it cannot, our file has all."""
    result = None
    if adapters.can_trainer_load(trainer) or not internals.is_trainers_own(method):
        result = method(*args, **kwargs)
    _refuse_loss(adapters.load(trainer, checkpoint), checkpoint)
    return result


@contextmanager
def _converting(trainer: Any, checkpoint: str | None, *, allows_extras: bool) -> Iterator[None]:
    """Convert what the model gets from this checkpoint, and raise at the end if a saved weight is lost.

    With ``allows_extras``, a saved weight needs no place if all weights of the model were loaded.
    """
    if checkpoint is None or not _is_repairable(trainer, checkpoint):
        yield
        return

    model = trainer.model
    load = _Load(model, internals.find_saver(trainer), Path(checkpoint))
    internals.wrap(model, "load_state_dict", load.load_state_dict)
    try:
        yield
    finally:
        internals.unwrap(model, "load_state_dict")

    _refuse_loss(load.find_lost_weights(allows_extras=allows_extras), checkpoint)


def _refuse_loss(lost: list[str], checkpoint: str) -> None:
    if lost:
        raise TrainingRefused(
            f"The model has no place for {len(lost):,} of the weights in {checkpoint}, such as "
            f"{', '.join(lost[:_NAMES_IN_AN_ERROR])}. Going on would lose them. The checkpoints are unchanged. Build "
            "the model as the job that saved them did, with the same version of Transformers. To train another model, "
            "give it its own output_dir."
        )


def _is_repairable(trainer: Any, checkpoint: str) -> bool:
    """Whether the trainer itself loads a whole model from this checkpoint. Adapters and shards take other ways."""
    return not internals.has_other_loader_of_weights(trainer) and internals.has_whole_model(checkpoint)


def _may_have_lost_weights(trainer: Any, checkpoint: str) -> bool:
    """Whether the trainer alone skips a part of this checkpoint, as it does with other names. It reads no tensor."""
    if adapters.has_file(checkpoint):
        return True
    if not _is_repairable(trainer, checkpoint):
        return False

    folder = Path(checkpoint)
    if lookups.exists(folder / _SAFE_FILE):
        with import_module("safetensors").safe_open(folder / _SAFE_FILE, "pt") as file:  # Transformers requires it
            saved_names = set(file.keys())
    elif lookups.exists(folder / _PICKLED_FILE):
        saved_names = set(torch.load(folder / _PICKLED_FILE, map_location="meta", weights_only=True))
    else:
        saved_names = _read_index(folder)

    names = set(trainer.model.state_dict())
    return not saved_names <= names or Conversion(internals.find_saver(trainer), names, list(saved_names)).is_needed


class _Result(NamedTuple):
    """What ``load_state_dict()`` returns."""

    missing_keys: list[str]
    unexpected_keys: list[str]


class _Load:
    """One load of a checkpoint into ``model``. ``saver`` is what ``internals.find_saver()`` returns."""

    def __init__(self, model: Any, saver: Any, checkpoint: Path) -> None:
        self._model = model
        self._saver = saver
        self._names = set(model.state_dict())
        self._names_in_shards = _read_index(checkpoint)
        self._conversion_of_shards: Conversion | None = None
        self._missing = set(self._names)
        self._unplaced: dict[str, Any] = {}

    def load_state_dict(
        self, method: Callable[..., Any], state_dict: Mapping[str, Any], strict: bool = True, *args: Any, **kwargs: Any
    ) -> Any:
        """Convert the tensors of one file, and give them to the model's own method, which may rename more of them."""
        load = partial(self._load_portion, lambda portion: method(portion, strict, *args, **kwargs))
        if strict:  # only the script's own code loads strictly, and it loses nothing
            return load(state_dict)

        conversion = self._choose_conversion(state_dict)
        if not conversion.is_needed:
            return load(state_dict)

        for portion in conversion.convert(state_dict):
            load(portion)
            del portion  # free it before the next one is made
        return _Result(sorted(self._missing), sorted(self._unplaced))

    def find_lost_weights(self, *, allows_extras: bool) -> list[str]:
        """Return the names of the saved weights that the model does not have after the load."""
        if not self._unplaced:
            return []

        # A tied weight is saved once, and is loaded with its twin.
        tensors = {name: value for name, value in self._model.state_dict().items() if torch.is_tensor(value)}
        loaded_addresses = {_address(value) for name, value in tensors.items() if name not in self._missing}
        unloaded = [value for value in tensors.values() if _address(value) not in loaded_addresses]
        if allows_extras and not unloaded:
            return []

        computed_buffers = {name for name, _ in self._model.named_buffers(remove_duplicate=False)} - self._names
        obsolete_patterns = internals.ignored_weights(self._saver)
        lost = []
        for name, saved in self._unplaced.items():
            is_obsolete = name in computed_buffers or any(re.search(pattern, name) for pattern in obsolete_patterns)
            if not is_obsolete and not any(_is_same(saved, value) for value in unloaded):  # the script has loaded it
                lost.append(name)
        return sorted(lost)

    def _choose_conversion(self, state_dict: Mapping[str, Any]) -> Conversion:
        if not state_dict.keys() < self._names_in_shards:
            return Conversion(self._saver, self._names, list(state_dict))

        if self._conversion_of_shards is None:
            self._conversion_of_shards = Conversion(self._saver, self._names, list(self._names_in_shards))
        return self._conversion_of_shards

    def _load_portion(self, load: Callable[[Mapping[str, Any]], Any], portion: Mapping[str, Any]) -> Any:
        result = load(portion)
        if result is None:  # the model's own method does not say what it has skipped
            return None

        self._missing &= set(result.missing_keys)
        for name in result.unexpected_keys:
            if name not in self._names:  # a quantized layer saves constants that it does not load
                self._unplaced[name] = portion.get(name)
        return result


def _read_index(checkpoint: Path) -> set[str]:
    """Return the names in all shards of a checkpoint; none if it has a single file."""
    for name in _INDEXES:
        if lookups.exists(checkpoint / name):
            return set(json.loads((checkpoint / name).read_bytes())["weight_map"])
    return set()


def _address(tensor: Any) -> tuple[Any, int]:
    return tensor.device, tensor.data_ptr()


def _is_same(saved: Any, tensor: Any) -> bool:
    if saved is None or tensor.is_meta or saved.shape != tensor.shape:
        return False
    return bool(torch.equal(saved.to(tensor.device, tensor.dtype), tensor))
