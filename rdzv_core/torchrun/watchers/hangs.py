"""Turns the samples of a node's workers into its report for the leader: who waits, who works, and where."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from importlib.resources import files
from typing import Any

from rdzv_core.dynamic.door import Position, Standstill
from rdzv_core.torchrun.private_torch import assumptions
from rdzv_core.torchrun.proc import processes, stacks
from rdzv_core.torchrun.proc.activity import Activity, read_usage
from rdzv_core.worker.board import Slot
from rdzv_core.worker.samples import INTERVAL, Sample

LONGEST_INTERVAL = 5.0
"""A launcher looks at its workers ten times within ``hang_timeout``, and at least so often."""

MUTE_SECONDS = 3.0
"""A sample of this age says nothing about now: the worker is stopped, or in a call that keeps Python's lock."""

REPORT_SECONDS = 60.0
"""A report costs a write to the store. So if only its times and places change, a new one is due after this time."""

WRITE_SECONDS = 1.5
"""The time that another launcher gets to write a report."""


@dataclass(slots=True, kw_only=True)
class _Worker:
    sample: Sample | None = None
    worked_at: float
    """When the launcher last saw a sign of work, or could not tell."""
    activity: Activity | None = None
    state: str = ""


class Counting:
    """The workers of one node in one round. It reads no clock.

    Args:
        hang_timeout: None if only a stall needs the counts.
        read: Returns the last sample of a rank.
    """

    def __init__(self, hang_timeout: float | None, read: Callable[[int], Sample | None]) -> None:
        self._timeout = hang_timeout or 0.0
        self._interval = min(max(INTERVAL, self._timeout / 10), LONGEST_INTERVAL)
        self._read = read
        self._workers: dict[int, _Worker] = {}
        self._looked_at = self._reported_at = self._excused_at = self._withdrawn_at = -math.inf
        self.reported: Standstill | None = None
        """What :meth:`has_news` found last."""

    @property
    def has_samples(self) -> bool:
        """Whether a worker has begun to count."""
        return any(worker.sample for worker in self._workers.values())

    @property
    def unreadable(self) -> list[int]:
        """The ranks whose torch does not tell which collectives are complete."""
        return [rank for rank, worker in self._workers.items() if worker.sample and not worker.sample.is_readable]

    def excuse(self, now: float) -> None:
        """Do not count the time until now against the workers."""
        self._excused_at = now

    def has_news(self, slots: Mapping[int, Slot], now: float, state_of: Callable[[int], str]) -> bool:
        """With ``hang_timeout``: look at the living workers. Return whether :attr:`reported` has changed.

        ``state_of`` says what is odd about the process of a rank.
        """
        if not self._timeout or now < self._looked_at + self._interval:
            return False
        self._look(slots, now, state_of)
        is_still = any(self._seconds_still(worker, now) >= self._timeout for worker in self._workers.values())
        new = self._describe(now) if is_still else None
        is_due = new is not None and now >= self._reported_at + min(self._timeout, REPORT_SECONDS)
        if _essence(new) == _essence(self.reported) and not is_due:
            return False
        if new is None:
            self._withdrawn_at = now
        self.reported, self._reported_at = new, now
        return True

    def finish(self, now: float) -> float:
        """The workers have finished. Withdraw the report; return the seconds until the others have withdrawn theirs.

        The leader leaves out a member that is done. If that one has kept the others waiting until just now, their
        last reports alone look like a hang.
        """
        if self.reported is not None:
            self.reported, self._withdrawn_at = None, now
        return max(0.0, self._withdrawn_at + self._interval + INTERVAL + WRITE_SECONDS - now)

    def at_stall(self, slots: Mapping[int, Slot], now: float, state_of: Callable[[int], str]) -> Standstill | None:
        """Describe the workers of a round that has stalled; None unless all have counts."""
        if self.reported is not None:
            return self.reported
        self._look(slots, now, state_of)
        has_counts = all(worker.sample and worker.sample.is_readable for worker in self._workers.values())
        return self._describe(now) if has_counts else None

    def _look(self, slots: Mapping[int, Slot], now: float, state_of: Callable[[int], str]) -> None:
        self._looked_at = now
        self._workers = {rank: self._workers.get(rank) or _Worker(worked_at=now) for rank in slots}
        for rank, worker in self._workers.items():
            sample = worker.sample = self._read(rank) or worker.sample
            worker.state = state_of(rank)
            if sample is None or not sample.is_readable or not processes.is_alive(sample.pid):
                works = worker.state != processes.STOPPED  # unknown is not guilt
            elif now - sample.counted_at < self._interval + INTERVAL:
                worker.activity, works = None, False  # its counts say enough, and cost less
            else:
                worker.activity = worker.activity or Activity(self._timeout / 4)
                usage = read_usage(sample.pid)
                usage = usage._replace(bytes=usage.bytes + sample.traffic)
                works = worker.activity.shows_work(usage, now, is_pending=_waits(sample, now))
            if works or now < slots[rank].at + slots[rank].pause:
                worker.worked_at = now

    def _seconds_still(self, worker: _Worker, now: float) -> float:
        """For how long its counts have not changed."""
        sample = worker.sample
        return now - max(sample.counted_at if sample and sample.is_readable else worker.worked_at, self._excused_at)

    def _describe(self, now: float) -> Standstill:
        positions = {rank: self._position(rank, worker, now) for rank, worker in self._workers.items()}
        waiting = [rank for rank, position in positions.items() if position.waits] or positions
        seconds = max((self._seconds_still(self._workers[rank], now) for rank in waiting), default=0.0)
        return Standstill(seconds=seconds, positions=tuple(positions.values()))

    def _position(self, rank: int, worker: _Worker, now: float) -> Position:
        sample = worker.sample or Sample(0, 0.0, 0.0, 0.0, {}, [])
        waits = _waits(sample, now)
        last_sign = max(sample.counted_at, sample.moved_at, worker.worked_at, self._excused_at)
        return Position(
            rank=rank,
            where=stacks.place_of(rank, sample.stack).where if now - sample.at < MUTE_SECONDS else "",
            waits=waits,
            works=now - last_sign < self._timeout,
            state=worker.state,
            begun={group: count for group, count in sample.begun.items() if not waits or group in sample.pending},
        )


def _waits(sample: Sample, now: float) -> bool:
    return bool(sample.pending) and now - sample.at < MUTE_SECONDS


def _essence(standstill: Standstill | None) -> object:
    """What the leader decides by."""
    return standstill and [(p.rank, p.waits, p.works, None if p.works else p.begun) for p in standstill.positions]


@contextmanager
def entering_workers(spec: Any) -> Iterator[None]:
    """Let the workers of torch's ``WorkerSpec`` import ``rdzv_core.worker``, and let their torch count."""
    variables = assumptions.recorder_variables()
    if not callable(spec.entrypoint):  # a function is wrapped instead
        paths = str(files("rdzv_core.worker") / "site"), os.environ.get("PYTHONPATH")
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    before = {name: os.environ.get(name) for name in variables}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in before.items():
            os.environ.pop(name, None)
            if value is not None:
                os.environ[name] = value
