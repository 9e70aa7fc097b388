"""Makes the saves of ``AsyncCheckpointIO`` slow in a repeatable way, so that the sweep's kills come during them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from lightning.pytorch.plugins.io import async_plugin

from rdzv_training.lightning.files.latest import find_complete, pattern_of, step_of
from tests.jobs.trainers.exact.snapshots import FOLDER


class SlowThread:
    """Stands in for the plugin's thread. It ends one task in each batch, and all others when the plugin waits."""

    def __init__(self) -> None:
        self._tasks: deque[Callable[[], None]] = deque()
        self._saved_step = 0
        async_plugin.ThreadPoolExecutor = lambda **_: self

    def submit(self, task: Callable[..., None], *args: object, **kwargs: object) -> None:
        self._tasks.append(partial(task, *args, **kwargs))

    def shutdown(self, *, wait: bool) -> None:
        while self._tasks:
            self.end_one_task()

    def end_one_task(self) -> None:
        if self._tasks:
            self._tasks.popleft()()

    def require_saved_work(self) -> None:
        """A resume from an older checkpoint would be exact too, so check that the folder never goes back."""
        checkpoint = find_complete(pattern_of(FOLDER))
        step = 0 if checkpoint is None else step_of(checkpoint)
        assert step >= self._saved_step, f"the folder has lost step {self._saved_step}"
        self._saved_step = step
