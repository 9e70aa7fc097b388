"""Resumes Lightning's callbacks that average the weights, such as ``EMAWeightAveraging``.

They are recognized by the names of their classes, because Lightning has two packages, and 2.5 lacks some of them.
"""

from __future__ import annotations

from typing import Any

_SWA = "StochasticWeightAveraging"
_AVERAGERS = ("WeightAveraging", _SWA)


def averages_weights(trainer: Any) -> bool:
    """Whether a callback replaces the module's weights with their average when the training ends."""
    return any(_is_instance(callback, name) for callback in trainer.callbacks for name in _AVERAGERS)


def resume_swa(trainer: Any, *, is_epoch_continued: bool) -> None:
    """Bring ``StochasticWeightAveraging`` back into the epoch of the checkpoint, which must be the trainer's epoch.

    That callback takes up its loaded state only when an epoch starts. Until then, its scheduler would stand still, and
    a save would forget how many models the average contains. It adds no model twice in one epoch.
    """
    module = trainer.lightning_module
    for swa in filter(_is_running_swa, trainer.callbacks):
        buffers = [buffer.clone() for buffer in module.buffers()]
        swa.on_train_epoch_start(trainer, module)

        # In its extra epoch for BatchNorm, that hook resets the statistics.
        for buffer, saved in zip(module.buffers(), buffers, strict=False):
            buffer.detach().copy_(saved)

        if not is_epoch_continued:
            swa.on_train_epoch_end(trainer, module)


def is_extra_epoch(trainer: Any) -> bool:
    """Whether ``StochasticWeightAveraging`` has added this epoch, which only measures the statistics of BatchNorm."""
    if trainer.max_epochs == -1:
        return False
    return any(trainer.current_epoch > swa.swa_end for swa in filter(_is_running_swa, trainer.callbacks))


def _is_running_swa(callback: Any) -> bool:
    return _is_instance(callback, _SWA) and callback.state_dict().get("latest_update_epoch", -1) >= 0


def _is_instance(callback: Any, class_name: str) -> bool:
    return any(kind.__name__ == class_name for kind in type(callback).__mro__)
