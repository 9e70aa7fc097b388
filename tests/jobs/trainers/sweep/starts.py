"""Starts a job once, and finds out at which step it has begun."""

from __future__ import annotations

import io
import json
import logging
import os
import signal
import time
from contextlib import redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from rdzv_core.kit.servers import free_port
from tests.jobs.trainers.sweep.kills import Kills
from tests.jobs.trainers.sweep.setups import Setup

MOST_SECONDS = 120
"""For one start of several ranks. It only shows that they do not hang."""


class Enough(BaseException):
    """The restarted job has done its steps."""


class Outcome(NamedTuple):
    began: int | None
    """None if the start has failed."""
    error: str | None
    warnings: list[str]


@dataclass
class Start:
    """What a rank's job reports to, and asks."""

    starter: Starter
    killed_steps: tuple[int, ...]
    steps: int | None
    """How many steps a restart takes. The first run goes to its end."""
    began: int = 0

    @property
    def is_first(self) -> bool:
        return self.steps is None

    def begin(self, step: int) -> None:
        self.began = step
        self.starter.report(began=step)

    def enter_step(self, step: int) -> None:
        self.starter.kills.step = step if self.is_first and step in self.killed_steps else None

    def has_done_enough(self, step: int) -> bool:
        return not self.is_first and step >= self.began + self.steps

    def stop(self) -> None:
        raise Enough


class Starter:
    def __init__(self, trainer: ModuleType, kills: Kills, journal: Path) -> None:
        self.trainer = trainer
        self.kills = kills
        self.journal = journal
        logging.getLogger("rdzv_core.worker").addFilter(self._report_warning)

    def _report_warning(self, record: logging.LogRecord) -> None:
        if record.levelno >= logging.WARNING:
            self.report(warning=record.getMessage())

    def report(self, **values: object) -> None:
        with self.journal.open("a") as file:
            file.write(json.dumps(values) + "\n")

    def start(self, setup: Setup, ours: object, steps: int | None) -> Outcome:
        self.journal.write_text("")
        if setup.ranks == 1:
            self._run_rank(setup, ours, steps, rank=0)  # a fork would take several times as long
        else:
            port = free_port()
            self._wait_for([self._fork_rank(setup, ours, steps, rank, port) for rank in range(setup.ranks)])

        began = set(self._reported("began"))
        errors = self._reported("error")
        if len(began) != 1:
            errors.append(f"the ranks begin at {sorted(began)}")
        if errors:
            return Outcome(None, "; then ".join(errors), self._reported("warning"))
        return Outcome(began.pop(), None, self._reported("warning"))

    def _reported(self, key: str) -> list:
        lines = map(json.loads, self.journal.read_text().splitlines())
        return [line[key] for line in lines if key in line]

    def _run_rank(self, setup: Setup, ours: object, steps: int | None, rank: int) -> None:
        disk = self.kills.work / f"disk{rank}" if setup.has_own_disks else self.kills.work
        disk.mkdir(exist_ok=True)
        os.chdir(disk)
        self.kills.is_slow_rank = rank > 0
        handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}

        try:
            with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()), suppress(Enough):
                self.trainer.train(setup, ours, Start(self, setup.killed_steps, steps))
        except Exception as error:
            self.report(error=f"{type(error).__name__}: {error}"[:200])

        self.kills.step = None
        os.chdir(self.journal.parent)
        for number, handler in handlers.items():
            signal.signal(number, handler)
        self.trainer.reset()

    def _fork_rank(self, setup: Setup, ours: object, steps: int | None, rank: int, port: int) -> int:
        pid = os.fork()
        if pid:
            return pid

        try:
            signal.alarm(MOST_SECONDS)
            os.environ.update(RANK=str(rank), GROUP_RANK=str(rank), LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")
            os.environ.update(WORLD_SIZE=str(setup.ranks), GROUP_WORLD_SIZE=str(setup.ranks))
            os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), TORCHELASTIC_RUN_ID="sweep")
            self._run_rank(setup, ours, steps, rank)
        finally:
            os._exit(0)

    def _wait_for(self, pids: list[int]) -> None:
        """As a launcher does, end the other ranks when one has failed."""
        while pids:
            pid, status = os.wait()
            pids.remove(pid)
            if status:
                self.report(error=f"status {status}")
            if self._reported("error"):
                for other in pids:
                    os.kill(other, signal.SIGKILL)


def age_folders(work: Path) -> None:
    """Let checkpoints be an hour apart, as in a real run. Otherwise Transformers deletes by step, and not by time."""
    folders = sorted(filter(Path.is_dir, work.rglob("checkpoint-*")), key=os.path.getmtime, reverse=True)
    for hours, folder in enumerate(folders, 1):
        then = time.time() - 3600 * hours
        os.utime(folder, (then, then))
