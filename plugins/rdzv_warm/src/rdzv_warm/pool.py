"""The standbys of one launcher: when they start, when they are used, and when they must go.

A standby that has ended in this round may be replaced. ``rank`` is always the local rank.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence
from functools import partial
from subprocess import Popen
from time import monotonic

from rdzv_core.kit.limits import available_in_cgroup, available_memory
from rdzv_warm.process import Command, StandbyProcess, Unusable

logger = logging.getLogger("rdzv_core.warm")

DELAY = 1.0
"""Seconds from the start of a worker to that of its next standby, which would slow the first step down."""

CHECK_INTERVAL = 0.5
"""Seconds between two checks of the standbys and of the memory."""

SMALLEST_SIZE = 256 << 20
"""Bytes that a standby counts as, until a larger one is measured. Twice the size must be available for each worker."""

CGROUP_INTERVAL = 0.1
CGROUP_RESERVE = 2 << 30
"""Under a cgroup's limit: seconds between two checks, and more bytes than a worker can fill in that time.

At that limit, Kubernetes, systemd and Slurm may end all processes of the job. So the standbys must end before that.
"""

STEADY = 60.0
FIRST_PAUSE = 2.0
LONGEST_PAUSE = 600.0
"""Seconds. If a replacement ends before it was ready for ``STEADY``, the pause before the next one doubles."""


class Pool:
    """Keeps a standby for each of ``commands``, which are in the order of the local ranks."""

    def __init__(self, commands: Sequence[Command]) -> None:
        self._workers = len(commands)  # there is one command for each local worker
        self._size = SMALLEST_SIZE
        """The bytes of the largest standby so far, and at least ``SMALLEST_SIZE``."""
        self._interval = CHECK_INTERVAL
        self._replacement_pauses: dict[int, float] = {}
        """For each rank whose standby was replaced in this round, the seconds of the pause before the latest one."""
        self._planned = {rank: (monotonic(), command) for rank, command in enumerate(commands)}
        """When to start a standby, and for which command, by rank."""
        self._standbys: dict[int, StandbyProcess] = {}
        self._lock = threading.RLock()
        self._is_closed = threading.Event()

        self._check()
        threading.Thread(target=self._keep_checking, name="rdzv-warm", daemon=True).start()

    def take(self, rank: int, command: Command, outputs: Sequence[int]) -> Popen[bytes] | None:
        """Turn a standby into the worker of ``command``, with ``outputs`` as its stdout and stderr.

        Return None if the caller must start the worker cold.
        """
        with self._lock:
            if self._is_closed.is_set():
                return None

            # torch starts the workers one by one, from rank 0. Each standby must first check that its files are
            # unchanged, which may be slow or hang. So let all of them begin that check now, side by side.
            if rank == 0:
                for standby in self._standbys.values():
                    standby.begin_check()

            # Plan the standby for the next round, whether or not this worker starts warm.
            was_planned = rank in self._planned
            last_pause = self._replacement_pauses.pop(rank, None)  # the new round begins without replacements
            was_replaced = last_pause is not None
            self._planned[rank] = monotonic() + DELAY, command

            if rank not in self._standbys:
                if was_planned:  # if none was planned, _drop() has logged the reason already
                    why = "its standby has ended" if was_replaced else "the last round was too short for a standby"
                    logger.info("Local rank %d starts cold: %s.", rank, why)
                return None
            try:
                worker = self._standbys[rank].become(command, outputs, announce=partial(self._log_start, rank))
            except Unusable as error:
                self._drop(rank, error)
                return None
            del self._standbys[rank]
            return worker

    def close(self) -> None:
        """End all standbys, and start no more."""
        with self._lock:
            self._is_closed.set()
            self._planned.clear()
            while self._standbys:
                _, standby = self._standbys.popitem()
                standby.kill()

    def _log_start(self, rank: int) -> None:
        logger.info("Local rank %d starts %s.", rank, _describe_start(self._standbys[rank]))

    def _keep_checking(self) -> None:
        while not self._is_closed.wait(self._interval):
            with self._lock:
                self._check()

    def _check(self) -> None:
        """Give up if memory is short, start the standbys that are due, and read the messages of the others."""
        try:
            if shortage := self._find_shortage():
                self._give_up(shortage)
            self._start_planned()
        except OSError as error:
            self._give_up(f"a standby cannot be started ({error})")

        for rank in list(self._standbys):
            if rank in self._standbys:  # an earlier pass of this loop may have closed the pool
                self._read_news(rank)

    def _start_planned(self) -> None:
        due_ranks = [rank for rank, (due_at, _) in self._planned.items() if due_at <= monotonic()]
        for rank in due_ranks:
            _, command = self._planned.pop(rank)
            self._standbys[rank] = StandbyProcess(command)

    def _read_news(self, rank: int) -> None:
        """Log it if a standby has become ready. If it has ended, replace or drop it."""
        standby = self._standbys[rank]
        try:
            waits_at = standby.news()  # a line of the program; empty unless the standby has just become ready
            if waits_at:
                _log_ready(rank, waits_at, standby.missing)
        except Unusable as error:
            # An error may be neither transient nor permanent. Then retry only if the standby was itself a replacement:
            # it may have started while an edit or an install was half done.
            is_replacement = rank in self._replacement_pauses
            is_worth_a_retry = error.is_transient or is_replacement
            if is_worth_a_retry and not error.is_permanent:
                self._replace(rank, error)
            else:
                self._drop(rank, error)

    def _find_shortage(self) -> str:
        """Say where there is too little free memory to keep standbys; empty if there is enough.

        Each worker needs twice the size of the largest standby so far, which this measures. Under a cgroup's limit,
        each needs ``CGROUP_RESERVE`` more, and this also shortens the time between two checks.
        """
        sizes = [standby.measure_size() for standby in self._standbys.values()]
        self._size = max([self._size, *sizes])
        wanted_per_worker = 2 * self._size  # the size is at least SMALLEST_SIZE
        on_host = available_memory()
        in_cgroup = available_in_cgroup()

        if in_cgroup is not None:  # the cgroup has a limit
            self._interval = CGROUP_INTERVAL
            wanted = (wanted_per_worker + CGROUP_RESERVE) * self._workers
            if in_cgroup < wanted:
                return f"memory is short under the limit of the cgroup {_describe_memory(in_cgroup, wanted)}"

        wanted = wanted_per_worker * self._workers
        return f"memory is short {_describe_memory(on_host, wanted)}" if on_host < wanted else ""

    def _replace(self, rank: int, error: Unusable) -> None:
        standby = self._standbys.pop(rank)
        standby.kill()

        # The first replacement starts at once. If replacements keep ending early, double the pause each time, so that
        # their imports do not slow the workers down.
        was_steady = standby.ready_at is not None and monotonic() >= standby.ready_at + STEADY
        is_replacement = rank in self._replacement_pauses
        if is_replacement and not was_steady:
            doubled = max(FIRST_PAUSE, 2 * self._replacement_pauses[rank])  # the last pause may have been 0
            pause = min(doubled, LONGEST_PAUSE)
        else:
            pause = 0
        self._replacement_pauses[rank] = pause
        self._planned[rank] = monotonic() + pause, standby.command

        when = f" in {pause:g} s" if pause else ""
        logger.info("Local rank %d gets a new standby%s: %s.", rank, when, error)

    def _drop(self, rank: int, error: Unusable) -> None:
        self._standbys.pop(rank).kill()
        if error.is_permanent:
            self._give_up(str(error))
        else:
            logger.warning("Local rank %d starts cold: %s.", rank, error)

    def _give_up(self, reason: str) -> None:
        self.close()
        logger.warning("The workers of this node start cold from now on: %s.", reason)


def _log_ready(rank: int, where: str, missing: Sequence[str]) -> None:
    text = f"The standby of local rank {rank} is ready. It waits at {where}."
    if missing:
        text += f" It has not imported {', '.join(missing)}."
    if "torch" in missing:
        logger.warning("%s Without torch, it saves little: import the large libraries before that line.", text)
    else:
        logger.info("%s", text)


def _describe_memory(available: int, wanted: int) -> str:
    return f"({available >> 20} MiB available, {wanted >> 20} MiB wanted)"


def _describe_start(standby: StandbyProcess) -> str:
    if not standby.is_ready:
        return "before its standby was ready"
    return f"warm, but has yet to import {', '.join(standby.missing)}" if standby.missing else "warm"
