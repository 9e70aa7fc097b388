"""Saves and restores what a training changes beside an adapter of PEFT.

With an adapter, the trainer saves nothing else of the model. A resume would reset a projector, the statistics of a
``BatchNorm``, or the encoder of a prompt. So such a checkpoint gets one more file, with the tensors' names in memory.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch

from rdzv_launcher.for_training import TrainingRefused
from rdzv_training.folders import lookups
from rdzv_training.huggingface.resume import internals

FILE = "trained_weights.pt"


def watch(trainer: Any) -> None:
    """From the start of a training on, add our file to each checkpoint that needs it."""
    model = internals.find_saver(trainer)
    if not getattr(model, "peft_config", None):
        return

    if trainer.is_fsdp_enabled:
        if trainer.state.global_step == 0:  # a job that resumes must not be stranded
            _refuse_loss_in_shards(trainer, model)
    elif internals.has_other_loader_of_weights(trainer):
        return

    # The optimizer is saved after the model, and before the file that shows a checkpoint to be complete.
    internals.wrap(trainer, internals.SAVE_OPTIMIZER, _Saver(trainer).save)


def undo(trainer: Any) -> None:
    """Undo :func:`watch`, if it was called."""
    internals.unwrap(trainer, internals.SAVE_OPTIMIZER)


def has_file(checkpoint: str | None) -> bool:
    """Whether this checkpoint holds tensors beside its adapter."""
    return checkpoint is not None and lookups.exists(Path(checkpoint, FILE))


def can_trainer_load(trainer: Any) -> bool:
    """Whether the trainer can load this model's adapter. The file of a prompt has only the output of its encoder."""
    if not internals.is_peft_model(trainer):
        return False
    is_prompt = any(config.is_prompt_learning for config in trainer.model.peft_config.values())
    return not is_prompt or trainer.is_fsdp_enabled  # our file has no sharded weights


@contextmanager
def keeping_types(trainer: Any) -> Iterator[None]:
    """Keep PEFT from ending a load with a cast to float32. A script may train its adapter in bfloat16."""
    if not internals.is_peft_model(trainer):
        yield
        return

    def load_adapter(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        return method(*args, **{"autocast_adapter_dtype": False} | kwargs)

    internals.wrap(trainer.model, "load_adapter", load_adapter)
    try:
        yield
    finally:
        internals.unwrap(trainer.model, "load_adapter")


def load(trainer: Any, checkpoint: str) -> list[str]:
    """Copy the tensors of our file into the model. Return the names of those that have no place in it."""
    model = internals.find_saver(trainer)
    buffers = dict(model.named_buffers())
    places = dict(model.named_parameters()) | buffers

    lost = []
    for name, saved in _read(checkpoint, "cpu").items():
        if name in places and places[name].shape == saved.shape:
            places[name].detach().copy_(saved)
            continue

        # A buffer that changes its shape is a cache. PEFT reshapes an adapter that was pruned, as it loads it.
        is_reshaped = name in places and can_trainer_load(trainer) and _is_in_adapter(name, model.peft_config)
        if name not in buffers and not is_reshaped:
            lost.append(name)
    return sorted(lost)


class _Saver:
    """Finds what one training has changed beside its adapter, and saves that."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._first_checksums = _take_checksums(internals.find_saver(trainer)) if trainer.args.should_save else {}

        checkpoint = internals.resumed_checkpoint()
        self._resumed_names = set(_read(checkpoint, "meta")) if checkpoint and has_file(checkpoint) else set()
        """What earlier starts have trained. This start may leave some of it unchanged."""
        self._unfrozen_names = _list_unfrozen(internals.find_saver(trainer))
        """At the start, or at a save. An optimizer such as plain SGD keeps no sign of a layer that is frozen later."""

    def save(self, save_optimizer: Callable[..., Any], output_dir: str, *args: Any, **kwargs: Any) -> Any:
        """Write our file, unless the trainer has saved the whole model. Then let the trainer go on."""
        if self._trainer.args.should_save and _has_only_adapters(self._trainer, output_dir):
            trained = self._find_trained_parameters() | self._find_changed_buffers()
            if trained:
                torch.save(trained, Path(output_dir, FILE))
        return save_optimizer(output_dir, *args, **kwargs)

    def _find_trained_parameters(self) -> dict[str, torch.Tensor]:
        model = internals.find_saver(self._trainer)
        left_to_trainer = _list_adapters_that_load(self._trainer)
        optimizer_states = getattr(self._trainer.optimizer, "state", {})
        self._unfrozen_names |= _list_unfrozen(model)
        names = self._unfrozen_names | self._resumed_names

        trained = {}
        for name, parameter in model.named_parameters():
            was_trained = name in names or bool(optimizer_states.get(parameter))
            if was_trained and not _is_in_adapter(name, left_to_trainer):
                trained[name] = parameter.detach()

        is_sharded = any(hasattr(tensor, "device_mesh") for tensor in trained.values())  # a rank has only a part
        return {} if is_sharded else trained

    def _find_changed_buffers(self) -> dict[str, torch.Tensor]:
        model = internals.find_saver(self._trainer)
        changed = {}
        for name, checksum in _take_checksums(model).items():
            has_changed = checksum != self._first_checksums.get(name, checksum)
            if has_changed or name in self._resumed_names:
                changed[name] = model.get_buffer(name).detach()
        return changed


def _read(checkpoint: str, device: str) -> dict[str, torch.Tensor]:
    return dict(torch.load(Path(checkpoint, FILE), map_location=device, weights_only=True))


def _list_unfrozen(model: Any) -> set[str]:
    return {name for name, parameter in model.named_parameters() if parameter.requires_grad}


def _is_in_adapter(name: str, adapters: Collection[str]) -> bool:
    """PEFT puts the name of an adapter into the names of its weights, as in ``q_proj.lora_A.default.weight``."""
    return any(part in adapters for part in name.split("."))


def _has_only_adapters(trainer: Any, checkpoint: str) -> bool:
    """Whether the trainer has saved adapters instead of the model. All but the default adapter get subfolders."""
    if trainer.is_fsdp_enabled:  # its files have the same names in both cases
        return internals.is_peft_model(trainer)
    has_adapter = any(path.match("adapter_model.*") for path in lookups.list_below(Path(checkpoint)))
    return has_adapter and not internals.has_whole_model(checkpoint)


def _list_adapters_that_load(trainer: Any) -> list[str]:
    """Return the names of the adapters whose weights we can leave to the trainer."""
    names = list(trainer.model.peft_config) if can_trainer_load(trainer) else []
    return names if len(names) == 1 else []  # of several adapters, some versions do not load all


def _take_checksums(model: Any) -> dict[str, int]:
    """Return a checksum of each buffer that a training may change, and that a whole model would save."""
    checksums = {}
    for name, buffer in internals.list_saved_buffers(model):
        # Some quantized layers keep their weights in buffers. Those are constant, and would take long to read.
        has_full_precision = buffer.is_floating_point() and buffer.element_size() > 1
        is_packed = buffer.ndim > 1 and not has_full_precision
        is_readable = type(buffer) is torch.Tensor and buffer.layout is torch.strided and not buffer.is_meta
        if is_readable and not is_packed:
            values = buffer.detach().cpu().flatten().clone(memory_format=torch.contiguous_format)
            checksums[name] = zlib.crc32(values.view(torch.uint8).numpy())
    return checksums


def _refuse_loss_in_shards(trainer: Any, model: Any) -> None:
    """Raise if FSDP would save only the adapter, although further weights are trained."""
    if not internals.is_peft_model(trainer) or not internals.saves_shards_of_fsdp2(trainer):
        return

    trained = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
    beside = {name: parameter for name, parameter in trained.items() if not _is_in_adapter(name, model.peft_config)}
    if not beside:
        return

    # PEFT saves some weights of the base model too, such as the biases that it trains.
    saved = {id(tensor) for tensor in internals.list_adapters_tensors(model)}
    lost = [name for name, parameter in beside.items() if id(parameter) not in saved]
    if lost:
        raise TrainingRefused(
            f"The sharded checkpoints of FSDP would lack {len(lost):,} of the trained weights, such as {lost[0]}, "
            "because they hold only the adapter. Add those layers to the adapter's modules_to_save, or set "
            "state_dict_type to FULL_STATE_DICT."
        )
