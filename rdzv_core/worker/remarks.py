"""The memory in which a callback tells its launcher that a resume has changed the training.

It is apart from the board, whose layout the workers of earlier releases rely on.
"""

from __future__ import annotations

import json
import mmap
import os
from contextlib import suppress
from typing import NamedTuple

from rdzv_core.worker.board import find_memory, share_memory

VARIABLE = "RDZV_WORKER_REMARK"

_SIZE = 2048


class Remark(NamedTuple):
    """What a callback has found when it compared the training with its checkpoint."""

    text: str
    left_out: int = 0
    """About how many samples all resumes of this training have left out."""


def post(remark: Remark) -> None:
    """In a worker: leave a remark for the launcher, if there is one."""
    if (memory := find_memory(VARIABLE)) is not None:
        with memory:
            memory[:] = json.dumps(remark).encode().ljust(len(memory), b"\0")[: len(memory)]


class LauncherRemarks:
    """New memory, which the workers that this process starts next will find.

    Raises:
        OSError: The system has no shared memory to give.
    """

    def __init__(self, run_id: str) -> None:
        self._descriptor = share_memory(VARIABLE, run_id, _SIZE)
        self._memory = mmap.mmap(self._descriptor, 0)

    def read(self) -> Remark | None:
        """Return the last remark; None if there is none, or while a worker writes it."""
        if self._memory[0]:
            with suppress(ValueError, TypeError):
                text, left_out, *_ = json.loads(self._memory[:].rstrip(b"\0"))
                return Remark(str(text), int(left_out))
        return None

    def close(self) -> None:
        """Let no more workers find it. It can still be read."""
        os.environ.pop(VARIABLE, None)
        os.close(self._descriptor)
