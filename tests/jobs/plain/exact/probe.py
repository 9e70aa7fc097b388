"""Runs within a rank: it notes the places that the script passes, and disturbs the job at one of them."""

from __future__ import annotations

import os
import pickle
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NoReturn

import torch.distributed as dist

from rdzv_core import worker
from rdzv_core.worker.checkpoints import find_latest
from tests.jobs.plain.exact.records import Disturbance, Place

MOST_WAIT_SECONDS = 1.5
"""For a running save. A checkpoint may never get complete, because another rank may wait for this one."""


def read_journal(path: Path) -> Iterator[tuple[str, Any]]:
    """Yield the kind and the value of each note that a probe has written."""
    with path.open("rb") as file:
        while file.peek(1):
            yield pickle.load(file)


class Probe:
    def __init__(self, journal: Path, folder: Path | None, disturbance: Disturbance | None) -> None:
        self._journal = os.open(journal, os.O_WRONLY | os.O_APPEND)
        self._folder = folder
        self._disturbance = disturbance
        self._operations = 0
        worker.saved = self._stop_after_notice

    def note(self, kind: str, value: object) -> None:
        os.write(self._journal, pickle.dumps((kind, value)))  # without a buffer, which a kill would lose

    def begin(self, step: int) -> None:
        self.note("first step", step)

    def reach(self, kind: str, step: int, epoch: int = 0, index: int = 0) -> None:
        place = Place(kind=kind, epoch=epoch, index=index, step=step)
        self.note("place", place)

        disturbance = self._disturbance
        if disturbance is None or (disturbance.rank, disturbance.place) != (dist.get_rank(), place):
            return
        match disturbance.kind:
            case "kill":
                self._die()
            case "late kill":
                self._wait_for_running_save()
                self._die()
            case "kill in a save":
                sys.addaudithook(self._count_file_operation)
            case "notice":
                worker.notice = object

    def _wait_for_running_save(self) -> None:
        deadline = time.monotonic() + MOST_WAIT_SECONDS
        while time.monotonic() < deadline:
            time.sleep(0.02)
            if max(self._folder.glob("step-*"), default=None) == find_latest(self._folder):
                return

    def _count_file_operation(self, event: str, arguments: tuple) -> None:
        is_write = event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)
        if not is_write and event not in ("os.mkdir", "os.rename", "os.remove", "os.rmdir", "shutil.rmtree"):
            return
        if str(arguments[0]).startswith(f"{self._folder}/"):
            self._operations += 1
            if self._operations == self._disturbance.operations:
                self._die()

    def _stop_after_notice(self, **_: object) -> NoReturn:
        """As a launcher does, stop the job once all ranks have saved."""
        dist.barrier()
        self._die()

    def _die(self) -> NoReturn:
        self.note("stopped", True)
        os.killpg(os.getpid(), signal.SIGKILL)  # with the processes of this rank's loaders
