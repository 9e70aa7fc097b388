"""Keeps the :class:`Signs` of one worker: from what it says, from its samples, and from what its processes do."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from rdzv_launcher.proc import processes, sources
from rdzv_launcher.proc.activity import BYTES, CPU, Activity, Situation, read_threads
from rdzv_launcher.proc.family import Family
from rdzv_launcher.proc.saves import Saves
from rdzv_launcher.proc.sources import Source
from rdzv_launcher.proc.traffic import Connections, Traffic, carried_by_host
from rdzv_launcher.rules.exits import hangs_at_exit, may_hang_at_exit
from rdzv_launcher.rules.signs import MOVE, NEVER, Signs
from rdzv_launcher.sampling.memory import SharedMemory, timeouts_of
from rdzv_launcher.worker.board import RAISED, RECOUNTED, Slot
from rdzv_launcher.worker.notes import Note
from rdzv_launcher.worker.samples import INTERVAL, Awaited, Gap, Sample, Stage

LONGEST_INTERVAL = 5.0
"""A launcher looks at the processes of a worker ten times within a timeout, and at least so often."""

ERROR_INTERVAL = 1.0
"""Seconds between two looks for the error file."""

MUTE_SECONDS = 3.0
"""A sample of this age says nothing about now: the worker is stopped, or in a call that keeps Python's lock."""

BLOCKED_SECONDS = 1.0
"""A shorter wait for the peers may be a part of work that goes on."""


class WorkerSampler:
    """One worker in one round. ``pid`` is the process that the agent has started; 0 if that is unknown."""

    def __init__(self, rank: int, pid: int, memory: SharedMemory, options: Mapping[str, Any]) -> None:
        self.rank, self.family, self.signs = rank, Family(pid), Signs()
        self.program = 0
        """The process that trains; 0 if it has not said so. The agent may only know a wrapper around it."""
        self._memory, self._slots = memory, memory.slots(rank)
        self._hang_timeout: float = options["hang_timeout"] or 0.0
        self._exit_timeout: float = options["exit_timeout"]
        self._has_timeout = bool(options["hang_timeout"] or options["stall_timeout"])
        self._interval = min([LONGEST_INTERVAL, *(max(INTERVAL, seconds / 10) for seconds in timeouts_of(options))])
        self._said: tuple[Any, ...] = ()
        self._sample: Sample | None = None
        self._has_raised = False
        self._looked_at = self._looked_for_error_at = self._looked_for_save_at = NEVER
        self._ticks = 0
        self._host_carried = 0
        self._saves = Saves()
        self._watch: tuple[Activity, Traffic] | None = None
        """While the worker does not move."""

    def look(self, now: float, connections: Connections, *, closely: bool = False) -> None:
        """Bring the signs up to date. Unless ``closely``, most calls only read the shared memory."""
        if (said := (*self._slots[0], *self._slots[1])) != self._said:
            self._said = said
            self._take_in(Slot(*said[: len(Slot._fields)]), Note(*said[len(Slot._fields) :]), now)
        if not self.signs.has_exited and (closely or now >= self._looked_at + self._interval):
            self._looked_at = now
            self._look_at_program(now, connections)

    def look_for_error(self, error_file: str, now: float, connections: Connections) -> None:
        """If the worker has had an exception, look at how it goes on."""
        if self.signs.recorded == NEVER and now >= self._looked_for_error_at + ERROR_INTERVAL:
            self._looked_for_error_at = now
            if os.path.isfile(error_file):  # with --log-dir=/dev/null, it is that device
                self._note(recorded=now)
        if not may_hang_at_exit(self.signs) or not self._saves.is_due(now):
            return
        self.family.look()
        before, self._ticks = self._ticks, sum(stat.ticks for stat in self.family.members.values())
        if self._ticks - before >= CPU * processes.TICKS * (now - self._looked_for_save_at):
            self._note(computed=now)
        self.look_for_save(now, connections)
        if self.program not in self.family.living:
            self._note(raised=NEVER)  # a shell may go on with another program

    def hangs_at_exit(self, now: float) -> bool:
        """Whether the worker has failed although it lives, as of the last :meth:`look_for_error`."""
        return hangs_at_exit(self.signs, now, self._exit_timeout)

    def watch_saves(self, now: float, connections: Connections) -> None:
        """Find the processes of a worker that runs, and look whether they save."""
        if not self.signs.has_exited and self._saves.is_due(now):
            self.family.look()
            self.look_for_save(now, connections)

    def look_for_save(self, now: float, connections: Connections) -> None:
        """Look whether the processes save that the family has found last."""
        if now > self._looked_for_save_at + 2 * LONGEST_INTERVAL:
            self._saves = Saves()  # a file that was opened meanwhile may be a log
        if self._saves.is_due(now):
            self._looked_for_save_at = now
            self._saves.look(self.family.living, now, connections)
            self._note(saving=self._saves.last)

    def note_exit(self, now: float) -> None:
        """The worker has ended for good."""
        if not self.signs.has_exited:
            if sample := self._memory.read_sample(self.rank):
                self._note(begun=sample.begun, has_joined=sample.stage == Stage.JOINED)
            self._note(has_exited=True, ended=now, raised=NEVER, stack="", state="", awaited=Awaited.UNKNOWN)

    def _note(self, **changes: Any) -> None:
        self.signs = replace(self.signs, **changes)

    def _take_in(self, slot: Slot, note: Note, now: float) -> None:
        if self.program != (program := int(slot.pid)):
            self.program = program
            self.family.include(program)
        has_raised = slot.pause == RAISED
        if has_raised != self._has_raised and not self.signs.has_exited:
            self._note(raised=now if has_raised else NEVER, ended=now if has_raised else NEVER)
        self._has_raised = has_raised
        has_step, pause_end = 0 <= slot.step < math.inf, slot.at + slot.pause if slot.pause > 0 else NEVER
        self._note(
            stepped=slot.at or NEVER,
            step_paused_until=pause_end,
            paused_until=(note.paused_until or NEVER) if note.is_written else pause_end,
            step=int(slot.step) if has_step else None,
            first_step=int(slot.first) if has_step and 0 <= slot.first < math.inf else None,
            recounts=has_step and slot.first == RECOUNTED,
            calls=int(slot.calls),
            work=slot.work,
            saved=slot.saved or NEVER,
            got_sigterm=bool(note.got_sigterm),
            asks_for_notices=bool(note.asks),
            got_notice=bool(note.got_notice),
            has_callback=bool(note.has_callback),
        )

    def _look_at_program(self, now: float, connections: Connections) -> None:
        if self._has_timeout and Source.PROC in sources.missing():
            self._note(unknown=now)
            return
        sample = self._sample = self._memory.read_sample(self.rank) or self._sample
        known = [pid for pid in (sample.pid if sample else 0, self.program) if pid] or [self.family.first]
        program = next(filter(processes.is_alive, known), 0)
        if program and self.signs.raised == NEVER:
            self._note(ended=NEVER)
        elif self.family.first and self.signs.is_at_work:
            self._note(ended=now)
        state = processes.odd_state(program)
        if state == self.signs.state == processes.DEBUGGED:  # twice, because a profiler stops it for a moment
            self._note(debugged=now)
        self._note(state=state if state or program == self.family.first else processes.odd_state(self.family.first))
        if sample is not None:
            self._take_sample(sample, now)
        if not self._hang_timeout or now - self.signs.last(MOVE) < self._interval + INTERVAL:
            self._watch = None  # its moves say enough, and cost less
            return
        self.family.look()
        if program and (sample is None or sample.pid != program or self._may_hide_program(sample)):
            self._note(blindness="no sample", is_mute=False)
        if not (program and self.signs.blindness):
            self._look_for_work(sample if program else None, now, connections)
        elif self.signs.state != processes.STOPPED:
            is_counted = sample is not None and sample.has_counts and self.signs.blindness == "no counters"
            self._note(**{"unmeasured" if is_counted else "unknown": now})  # assume that it works

    def _take_sample(self, sample: Sample, now: float) -> None:
        is_fresh = now - sample.at < MUTE_SECONDS
        awaited = Awaited(sample.awaited) if is_fresh and sample.awaited in list(Awaited) else Awaited.UNKNOWN
        if (is_fresh and sample.pending) or (sample.awaited == Awaited.EXIT and sample.begun):
            awaited = Awaited.PEERS
        elif awaited is Awaited.UNKNOWN and processes.waits_for_child(sample.pid):
            awaited = Awaited.TASK
        is_late = not is_fresh and sample.has_counts and sample.awaited != Awaited.EXIT
        is_replaced = is_late and self._memory.was_dropped_by(sample.pid)
        is_mute = is_late and bool(sample.begun) and not is_replaced and not self.signs.state
        has_rested = sample.at - max(sample.counted_at, sample.moved_at) >= BLOCKED_SECONDS
        # A mute worker has run to take the GIL. A worker of an older release does not count its polls as moves.
        has_run = is_mute or (sample.polls and sample.awaited != Awaited.LOADER)
        self._note(
            counted=sample.counted_at or NEVER,
            ran=(sample.at if has_run else sample.moved_at) or NEVER,
            debugged=max(self.signs.debugged, sample.at if sample.is_in_debugger else NEVER),
            is_mute=is_mute,
            is_blocked=is_fresh and sample.is_blocked and has_rested,
            raised_timeout=sample.raised_timeout,
            has_joined=sample.stage == Stage.JOINED,
            begun=sample.begun,
            pending=tuple(sample.pending),
            awaited=awaited,
            stack=sample.stack if is_fresh else "",
            blindness="no sample" if is_replaced else None if sample.is_readable else "no counters",
            sampling_error=sample.error,
            gaps=frozenset(gap for gap in Gap if gap in sample.gaps),
            doers={**self.signs.doers, "ran": self._name(sample.pid)},
        )

    def _may_hide_program(self, sample: Sample) -> bool:
        """Whether another process may be the one that trains. Our module does not enter the children of a Python."""
        if sample.stage == Stage.JOINED or sample.awaited in (Awaited.PEERS, Awaited.LOADER):
            return False
        family = self.family
        others = set(family.living) - {sample.pid, *family.ancestors(sample.pid)}
        if any(map(processes.trains, others)):
            return True
        programs = [pid for pid in others.intersection(family.attached) if not family.members[pid].is_fork]
        if sample.stage == Stage.STARTED:  # a Python without torch may be a wrapper, such as conda run
            return any(self.signs.awaited is Awaited.TASK or processes.is_python(pid) for pid in programs)
        beside = (pid for pid in programs if sample.pid not in (family.first, *family.ancestors(pid)))
        return any(map(processes.is_python, beside))  # a shell may have started a helper first

    def _look_for_work(self, sample: Sample | None, now: float, connections: Connections) -> None:
        """Without a ``sample``, the program has ended, and a shell runs whatever follows it."""
        activity, traffic = self._watch = self._watch or (Activity(self._hang_timeout / 4), Traffic())
        situation = Situation(
            program=sample.pid if sample else self.family.first,
            still_seconds=now - self.signs.last(MOVE),
            waits_for_peers=sample is not None and self.signs.awaited is Awaited.PEERS,
            waits_for_task=sample is None or self.signs.awaited is Awaited.TASK,
            python_threads=sample.threads if sample else (),
        )
        if self._may_work_unseen():
            self._note(unmeasured=now)
        pids = self.family.living
        work = activity.find_work(read_threads(pids), traffic.look(pids, connections), situation, now)
        doers = {sign: self._name(pid) for sign, pid in work.items()}
        self._note(**dict.fromkeys(work, now), doers={**self.signs.doers, **doers})

    def _may_work_unseen(self) -> bool:
        """Without sock_diag, the traffic of the whole host is an upper limit for that of the worker."""
        missing = sources.missing()
        if Source.IO in missing or Source.SOCK_DIAG not in missing:
            return Source.IO in missing
        before, self._host_carried = self._host_carried, carried_by_host()
        return not before or abs(self._host_carried - before) >= BYTES * self._interval

    def _name(self, pid: int) -> str:
        stat = self.family.members.get(pid)
        return f"process {pid} ({stat.name})" if stat else f"process {pid}"
