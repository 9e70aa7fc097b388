"""The class that a script calls. It needs torch only for a dict of objects."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Literal

from rdzv_training.checkpoints.saver import Saver, Write
lazy from rdzv_training.plain.loop import Loop
lazy from rdzv_training.plain.state import State


class Checkpoints:
    """Saves a training regularly and at a notice, and resumes it.

    ``docs/resumable.md`` shows a whole loop, and ``docs/checkpoints.md`` has the details.

    Create it after ``init_process_group()`` and ``torch.cuda.set_device()``, if the script uses them. All ranks must
    make the same calls. Let their exceptions end the worker, because the other ranks wait for this one.

    Creating it deletes no checkpoint, so an evaluation may use it beside a running job. The first step or save begins
    a training, and raises ``TrainingRefused`` if that would lose saved work, as when another job trains in the folder.

    Args:
        folder: A folder that all nodes share, or a URL such as ``s3://bucket/run``. No other training may use it.
        write: What to save. With a dict of objects, such as the model and the optimizer, loop over :meth:`epochs`,
            :meth:`steps` or :meth:`enumerate`. With a function, load :attr:`latest` yourself, and call
            :meth:`after_step`. The function is called on every rank with a new folder to save in. It must raise if it
            fails. If it saves in the background, it must return the future.
        every: The steps between two saves, or the time from the end of one save to the start of the next. With None,
            there are no regular saves.
        keep: How many of the newest checkpoints to keep. None keeps all.
        keep_every: Also save after each multiple of so many steps, and never delete those checkpoints.
        pause: Seconds that a save may take before it counts as a hang. The process group's timeout applies too.
            The same time is allowed between two passes of :meth:`enumerate`.
        notice_every: The steps between two checks for a notice, and for the time in ``every``. A check is an
            all-reduce, which waits for the GPU. With 0, notices are ignored.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        write: Mapping[str, Any] | Callable[[Path], object],
        *,
        every: int | timedelta | None = timedelta(minutes=10),
        keep: int | None = 2,
        keep_every: int | None = None,
        pause: float = 600.0,
        notice_every: int = 1,
    ) -> None:
        if isinstance(write, Mapping):
            State(write)  # rejects what cannot be saved
        elif not callable(write) or hasattr(write, "named_parameters"):  # a model is callable too
            raise TypeError(
                "'write' must be a dict of objects such as {\"model\": model}, or a function that takes a folder, "
                f"not a {type(write).__name__}."
            )

        self._write = write
        self._saver = Saver(
            folder, every=every, keep=keep, keep_every=keep_every, pause=pause, notice_every=notice_every
        )
        self._loop: Loop | None = None

    @property
    def latest(self) -> Path | None:
        """The checkpoint that this job has last completed, or has found at its start. It is the same on all ranks.

        With a URL, it is a local copy. Reading this property downloads that copy, once for each host.
        """
        return self._saver.latest

    @property
    def latest_url(self) -> str | None:
        """The URL of :attr:`latest`, or its path in a folder. Reading this property downloads nothing."""
        return self._saver.latest_url

    @property
    def step(self) -> int:
        """The number of steps that are done. At first, this is the step of :attr:`latest`, or 0."""
        return self._saver.step

    # --- with a dict of objects

    def epochs(self, *bounds: int) -> Iterable[int]:
        """Load the latest checkpoint, and return the epochs of ``range(*bounds)`` that are not done.

        At their end, it calls :meth:`finish`. ``len()`` of the result is that of the whole range.
        """
        numbers = range(*bounds)
        return _WithLength(self._begin_loop("epochs", numbers).run_numbers, numbers)

    def steps(self, *bounds: int) -> Iterable[int]:
        """Like :meth:`epochs`, for a loop without a loader. It reports each step, and saves between two steps."""
        numbers = range(*bounds)
        return _WithLength(self._begin_loop("steps", numbers).run_numbers, numbers)

    def enumerate(self, loader: Iterable[Any], start: int = 0) -> Iterable[tuple[int, Any]]:
        """Like the builtin, but skip the batches that are done, report each batch as a step, and save when that is due.

        It takes one loader in each epoch of :meth:`epochs`. Without epochs, it loads, runs one epoch, and finishes.
        It saves only after a step of the optimizer. ``len()`` of the result is that of the whole loader.
        """
        if self._loop is None:
            loop = self._begin_loop("epochs", range(1))
            return _WithLength(partial(_run_only_pass, loop, loader, start), loader)

        self._loop.check_new_pass()
        return _WithLength(partial(self._loop.run_pass, loader, start), loader)

    def _begin_loop(self, unit: Literal["epochs", "steps"], numbers: range) -> Loop:
        if not isinstance(self._write, Mapping):
            raise TypeError("This loop loads and saves by itself. Pass Checkpoints a dict of objects, not a function.")
        if self._loop is not None:
            raise RuntimeError("One Checkpoints serves one loop. Give another loop its own, with another folder.")

        self._loop = Loop(self._saver, self._write, unit, numbers)
        return self._loop

    # --- with a save function

    def after_step(self, step: int, *, work: float = 0.0) -> None:
        """Save if that is due, and call ``worker.progress(step, work=work)``. ``step`` counts the whole job, from 1.

        Call it after everything that changes the state before the next step, such as a scheduler at an epoch's end.
        At a notice of a preemption or a planned restart, it saves, and then sleeps until the launcher stops the worker.
        ``work`` is the seconds of this step in which the worker did not wait for others.
        """
        self._saver.after_step(step, self._require_function(), work)

    def save(self, step: int) -> None:
        """Save now, with ``step`` steps done, and wait until that checkpoint is :attr:`latest`."""
        self._saver.save(step, self._require_function())

    def _require_function(self) -> Write:
        if not callable(self._write):
            raise TypeError(
                "With a dict of objects, loop over checkpoints.epochs(), steps() or enumerate(), which count and save. "
                "To keep certain steps, pass keep_every."
            )
        return self._write

    # --- with either

    def finish(self) -> None:
        """Save the last step unless it is saved already, and wait for all background work. Call it after the loop.

        With a dict of objects, only a loop that ends by ``break`` needs it. A restart then trains no further.
        """
        if self._loop is not None:
            self._loop.finish()
        else:
            self._saver.finish(self._require_function())

    def copy_latest(self, subfolder: str) -> None:
        """Copy :attr:`latest` into a subfolder, where it is never deleted. Call it on all ranks.

        It does nothing if the copy exists. Half a copy never counts as a checkpoint.
        """
        self._saver.copy_latest(subfolder)

    def open(self, name: str, mode: Literal["rb", "wb"] = "rb") -> AbstractContextManager[BinaryIO]:
        """Open a file beside the checkpoints, such as ``best.pt``, for a ``with`` block. One rank may call it alone.

        A written file replaces the old one when the block ends without an exception. So a kill damages neither.

        Raises:
            FileNotFoundError: The file to read does not exist.
        """
        return self._saver.open(name, mode)


class _WithLength[T]:
    """Has the length of the whole range or loader, so that a script computes the same after a resume.

    It keeps no reference to its generator, so a ``break`` closes that at once.
    """

    def __init__(self, run: Callable[[], Iterator[T]], whole: Any) -> None:
        self._run = run
        self._whole = whole

    def __iter__(self) -> Iterator[T]:
        return self._run()

    def __len__(self) -> int:
        return len(self._whole)


def _run_only_pass(loop: Loop, loader: Iterable[Any], start: int) -> Iterator[tuple[int, Any]]:
    for _ in loop.run_numbers():
        yield from loop.run_pass(loader, start)
