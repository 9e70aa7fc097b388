"""Lets a save wait until nothing more is due, so that a resume omits nothing and runs no hook a second time.

A *saver* is a ``ModelCheckpoint``. It still decides when it saves, and under which name. Only the writing waits.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch

from rdzv_training.lightning.resume import private
from rdzv_training.lightning.resume.private import Loop, SaverMemory, Wrappers


@dataclass(frozen=True, slots=True, kw_only=True)
class _Request:
    """A file that a saver has asked for."""

    saver: Any
    method: str
    save: Callable[[Any, dict[str, Any]], None]
    metrics: dict[str, Any]
    """They decide whether the model is the best, and fill in the file's name."""
    step: int

    @property
    def is_for_best_model(self) -> bool:
        return self.saver.monitor is not None and self.method == private.SAVE_OWN_FILE


class LateSaves:
    """The saves that wait for the end of a step, of its validation and of its epoch."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._savers = private.list_savers(loop.trainer)
        self._requests: list[_Request] = []
        self._own_save: Callable[[], None] | None = None
        self._writing_saver: Any = None
        self._is_in_own_save = False

    @property
    def is_saving(self) -> bool:
        """Whether one of these saves is running. Unlike a save of the script's own, it runs on all ranks."""
        return self._is_in_own_save or self._writing_saver is not None

    def intercept(self, wrappers: Wrappers) -> None:
        """From now on, take the requests of the savers."""
        for saver in self._savers:
            if not private.has_own_hooks(saver):
                for method in (private.SAVE_OWN_FILE, private.SAVE_LAST_FILE):
                    wrappers.wrap(saver, method, partial(self._take_request, saver, method))

    def add(self, save: Callable[[], None]) -> None:
        """Let a save of our own wait too."""
        self._own_save = save

    def write(self) -> None:
        """Make the saves that have waited."""
        # The best models come first. A restart takes the newest file, which must know them.
        requests = sorted(self._requests, key=lambda request: not request.is_for_best_model)
        self._requests = []
        for request in requests:
            self._write(request)

        own_save, self._own_save = self._own_save, None
        if own_save is not None:
            self._is_in_own_save = True
            try:
                own_save()
            finally:
                self._is_in_own_save = False

    def may_save_without_validation(self) -> bool:
        """Whether a saver that cannot wait may save between two batches of the next step, by its own interval."""
        hurried = (saver for saver in self._savers if saver.monitor is not None or private.has_own_hooks(saver))
        return any(private.may_save_after_batch(saver, self._loop.trainer.global_step) for saver in hurried)

    def read_memories(self) -> dict[str, SaverMemory]:
        """Return what each saver will remember after the save that is running, by its key in a checkpoint."""
        trainer = self._loop.trainer
        memories = {}
        for saver in self._savers:
            memory = SaverMemory.read(saver)
            if saver is self._writing_saver or private.has_own_hooks(saver):
                # Only a save at the end of a validation makes up for one that the saver has put off.
                awaits_validation = memory.awaits_validation and not trainer.validating
                memory = SaverMemory(saved_step=trainer.global_step, awaits_validation=awaits_validation)
            memories[saver.state_key] = memory
        return memories

    def restore_memories(self, memories: dict[str, SaverMemory]) -> None:
        """Give each saver its memory back. Without one, it must at least not save the resumed step again."""
        default = SaverMemory(saved_step=self._loop.trainer.global_step, awaits_validation=False)
        for saver in self._savers:
            memories.get(saver.state_key, default).restore(saver)

    def _take_request(self, saver: Any, method: str, save: Any, trainer: Any, metrics: dict[str, Any]) -> None:
        if method == private.SAVE_LAST_FILE and not saver.save_last:
            return
        request = _Request(saver=saver, method=method, save=save, metrics=metrics, step=trainer.global_step)

        # A best model must have the very weights that were judged: a validation may have swapped in their average, and
        # the rest of a step changes them. So it waits only from the end of a whole step.
        is_at_end_of_step = self._loop.is_in_batch and not self._loop.is_accumulating
        may_wait = is_at_end_of_step and saver.monitor in metrics  # later, a missing metric would be an error
        if request.is_for_best_model and not may_wait:
            self._run(request)
            return

        self._requests = [other for other in self._requests if (other.saver, other.method) != (saver, method)]
        self._requests.append(request)
        is_link = method == private.SAVE_LAST_FILE and saver.save_last == "link"
        if not request.is_for_best_model and not is_link:
            private.set_saved_step(saver, request.step)  # as if it had written, so that it decides as without us

    def _write(self, request: _Request) -> None:
        step = self._loop.trainer.global_step
        if request.step == step:
            self._run(request)
            return

        # The request came between two batches of the step that has now ended.
        memory = SaverMemory.read(request.saver)
        self._run(replace(request, metrics=request.metrics | {"step": torch.tensor(step)}))
        memory.restore(request.saver)

    def _run(self, request: _Request) -> None:
        self._writing_saver = request.saver
        try:
            request.save(self._loop.trainer, request.metrics)
        finally:
            self._writing_saver = None
