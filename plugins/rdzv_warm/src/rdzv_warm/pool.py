"""The standbys of one launcher: when they start, when they are used, and when they must go."""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence
from subprocess import Popen
from time import monotonic

from rdzv_core.kit.limits import available_memory
from rdzv_warm.process import Command, StandbyProcess, Unusable

logger = logging.getLogger("rdzv_core.warm")

DELAY = 1.0
"""Seconds from the start of a worker to that of its next standby, which would slow the first step down."""

CHECK_INTERVAL = 0.5
"""Seconds between two checks of the standbys and of the memory."""

RESERVE = 512 << 20
"""Bytes of memory that must be available for each worker: about twice a standby with torch."""


class Pool:
    """Keeps a standby for each of ``commands``, which are in the order of the local ranks."""

    def __init__(self, commands: Sequence[Command]) -> None:
        self._reserve = RESERVE * len(commands)
        self._planned = {rank: (monotonic(), command) for rank, command in enumerate(commands)}
        self._standbys: dict[int, StandbyProcess] = {}
        self._lock = threading.RLock()
        self._is_closed = threading.Event()
        self._check()
        threading.Thread(target=self._keep_checking, name="rdzv-warm", daemon=True).start()

    def take(self, rank: int, command: Command, outputs: Sequence[int]) -> Popen[bytes] | None:
        """Turn a standby into the worker of ``command``, with these stdout and stderr. None: start it cold."""
        with self._lock:
            if self._is_closed.is_set():
                return None
            if rank == 0:  # torch starts the workers one by one, but their checks may be slow, or hang
                for standby in self._standbys.values():
                    standby.begin_check()
            was_planned = rank in self._planned
            self._planned[rank] = monotonic() + DELAY, command
            if rank not in self._standbys:
                if was_planned:  # otherwise the log has the reason already
                    logger.info("Local rank %d starts cold: the last round was too short for a standby.", rank)
                return None
            try:
                worker = self._standbys[rank].become(command, outputs)
            except Unusable as error:
                self._drop(rank, error)
                return None
            is_ready = self._standbys.pop(rank).is_ready
            logger.info("Local rank %d starts %s.", rank, "warm" if is_ready else "before its standby was ready")
            return worker

    def close(self) -> None:
        """End all standbys, and start no more."""
        with self._lock:
            self._is_closed.set()
            self._planned.clear()
            while self._standbys:
                self._standbys.popitem()[1].kill()

    def _keep_checking(self) -> None:
        while not self._is_closed.wait(CHECK_INTERVAL):
            with self._lock:
                self._check()

    def _check(self) -> None:
        try:
            if (available := available_memory()) < self._reserve:
                self._give_up(f"memory is short ({available >> 20} MiB available, {self._reserve >> 20} MiB wanted)")
            for rank in [rank for rank, (due, _) in self._planned.items() if due <= monotonic()]:
                self._standbys[rank] = StandbyProcess(self._planned.pop(rank)[1])
        except OSError as error:
            self._give_up(f"a standby cannot be started ({error})")
        for rank in list(self._standbys):
            try:
                if rank in self._standbys and (where := self._standbys[rank].news()):
                    logger.info("The standby of local rank %d is ready. It waits at %s.", rank, where)
            except Unusable as error:
                self._drop(rank, error)

    def _drop(self, rank: int, error: Unusable) -> None:
        self._standbys.pop(rank).kill()
        if error.is_permanent:
            self._give_up(str(error))
        else:
            logger.warning("Local rank %d starts cold: %s.", rank, error)

    def _give_up(self, reason: str) -> None:
        self.close()
        logger.warning("The workers of this node start cold from now on: %s.", reason)
