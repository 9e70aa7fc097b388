"""Keeps the :class:`Signs` of one worker: from what it says, from its samples, and from what its processes do.

- A *sign* is the time at which a worker last did one thing. A *move* is a sign that the job gets on: a step, a
  collective, or the end of the program. Signs of *work* are weaker: CPU time, reads, writes and traffic.
- The *family* of a worker is the *first* process, which the agent has started, and all that come from it. The *program*
  is the one that trains. A *wrapper*, such as a shell, may be above it.
- The program writes its steps to a *slot* and a *note* in shared memory, if it has imported ``rdzv_core.worker``.
- A *sample* is what our thread in the program has last seen of its collectives and its main thread.
- A worker is *mute* if a call holds the GIL, so that this thread cannot run. *Blindness* is the reason why the launcher
  cannot judge a worker at all.
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from typing import Any, Literal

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
"""A sample of this age says nothing about now: the worker is stopped, or in a call that holds the GIL."""

BLOCKED_SECONDS = 1.0
"""A shorter wait for the peers may be a part of work that goes on."""


class WorkerSampler:
    """One worker in one round. ``pid`` is the process that the agent has started; 0 if that is unknown."""

    def __init__(self, rank: int, pid: int, memory: SharedMemory, options: Mapping[str, Any]) -> None:
        self.rank = rank
        self.family = Family(pid)
        self.signs = Signs()
        self.program = 0
        """The process that trains; 0 if it has not said so. The agent may only know a wrapper around it."""

        self._hang_timeout: float = options["hang_timeout"] or 0.0
        self._exit_timeout: float = options["exit_timeout"]
        self._has_timeout = bool(options["hang_timeout"] or options["stall_timeout"])
        self._interval = _choose_interval(options)

        self._memory = memory
        self._slot, self._note = memory.slots(rank)
        """Views of the shared memory: their numbers change when the worker writes."""
        self._last_numbers: tuple[Any, ...] = ()
        self._sample: Sample | None = None
        self._has_raised = False

        self._looked_at = NEVER
        self._looked_for_error_at = NEVER
        self._looked_for_save_at = NEVER
        self._ticks = 0
        """The CPU time of the family, at the last look after an exception."""
        self._host_bytes = 0
        """The traffic of the whole host, at the last look for work."""
        self._saves = Saves()
        self._work_meters: tuple[Activity, Traffic] | None = None
        """None while the worker moves."""

    def look(self, now: float, connections: Connections, *, closely: bool = False) -> None:
        """Bring the signs up to date. Unless ``closely``, most calls only read the shared memory."""
        numbers = (*self._slot, *self._note)  # a copy, because the worker may write meanwhile
        if numbers != self._last_numbers:
            self._last_numbers = numbers
            slot_size = len(Slot._fields)
            self._take_slots(Slot(*numbers[:slot_size]), Note(*numbers[slot_size:]), now)

        is_due = closely or now >= self._looked_at + self._interval
        if is_due and not self.signs.has_exited:
            self._looked_at = now
            self._look_at_program(now, connections)

    def look_for_error(self, error_file: str, now: float, connections: Connections) -> None:
        """If the worker has had an exception, look at how it goes on."""
        if self.signs.recorded == NEVER and now >= self._looked_for_error_at + ERROR_INTERVAL:
            self._looked_for_error_at = now
            if os.path.isfile(error_file):  # with --log-dir=/dev/null, it is that device
                self._update(recorded=now)

        # A program that lives on after an uncaught exception gets more time while it computes or saves.
        if not may_hang_at_exit(self.signs) or not self._saves.is_due(now):
            return
        self.family.look()
        self._look_for_cpu_use(now)
        self.look_for_save(now, connections)

        if self.program not in self.family.living:
            self._update(raised=NEVER)  # a shell may go on with another program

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
        # A new file counts as a save. After a long gap, begin anew: a file that was opened meanwhile may be a log.
        if now > self._looked_for_save_at + 2 * LONGEST_INTERVAL:
            self._saves = Saves()

        if self._saves.is_due(now):
            self._looked_for_save_at = now
            self._saves.look(self.family.living, now, connections)
            self._update(saving=self._saves.last)

    def note_exit(self, now: float) -> None:
        """The worker has ended for good."""
        if self.signs.has_exited:
            return

        # Its last counts show whether it has left out a collective in which others wait.
        if sample := self._memory.read_sample(self.rank):
            self._update(begun=sample.begun, has_joined=sample.stage == Stage.JOINED)
        self._update(has_exited=True, ended=now, raised=NEVER, stack="", state="", awaited=Awaited.UNKNOWN)

    def _update(self, **changes: Any) -> None:
        self.signs = replace(self.signs, **changes)

    # --- what the worker says --------------------------------------------------------------------------------

    def _take_slots(self, slot: Slot, note: Note, now: float) -> None:
        """Turn the numbers that the worker has written into signs."""
        program = int(slot.pid)
        if program != self.program:
            self.program = program
            self.family.include(program)

        # The slot has no time for an exception, so it counts from now. The next program of a shell clears the mark.
        has_raised = slot.pause == RAISED
        if has_raised != self._has_raised and not self.signs.has_exited:
            raised_at = now if has_raised else NEVER
            self._update(raised=raised_at, ended=raised_at)
        self._has_raised = has_raised

        # The slot also has the pauses of our callbacks, and the note only those of the program itself.
        # A worker of an earlier release writes no note, so each of its pauses counts as the program's.
        any_pause_end = slot.at + slot.pause if slot.pause > 0 else NEVER
        own_pause_end = _time_or_never(note.paused_until) if note.is_written else any_pause_end

        has_step = _is_step(slot.step)
        self._update(
            stepped=_time_or_never(slot.at),
            step_paused_until=any_pause_end,
            paused_until=own_pause_end,
            step=int(slot.step) if has_step else None,
            first_step=int(slot.first) if has_step and _is_step(slot.first) else None,
            recounts=has_step and slot.first == RECOUNTED,
            calls=int(slot.calls),
            work=slot.work,
            saved=_time_or_never(slot.saved),
            got_sigterm=bool(note.got_sigterm),
            asks_for_notices=bool(note.asks),
            got_notice=bool(note.got_notice),
            has_callback=bool(note.has_callback),
        )

    # --- its program and its samples -------------------------------------------------------------------------

    def _look_at_program(self, now: float, connections: Connections) -> None:
        # Without /proc nothing can be measured, and no timeout may end a worker that could be at work.
        if self._has_timeout and Source.PROC in sources.missing():
            self._update(unknown=now)
            return

        # While the worker writes a sample, none can be read. The last one then stays.
        if new_sample := self._memory.read_sample(self.rank):
            self._sample = new_sample
        sample = self._sample

        program = self._find_living_program(sample)
        self._update_end(program, now)
        self._update_state(program, now)
        if sample is not None:
            self._take_sample(sample, now)

        # Only hang_timeout needs signs of work. While the worker moves, its moves say enough, and cost less.
        # A move shows in the next sample, so it may be one interval of the samples older.
        has_moved = now - self.signs.last(MOVE) < self._interval + INTERVAL
        if not self._hang_timeout or has_moved:
            self._work_meters = None
            return
        self._look_at_standstill(program, sample, now, connections)

    def _find_living_program(self, sample: Sample | None) -> int:
        """Return the process of the program; 0 if it has ended. Until one has named itself, it is the first one."""
        sampled_pid = sample.pid if sample else 0
        candidates = [pid for pid in (sampled_pid, self.program) if pid]
        if not candidates:
            candidates = [self.family.first]
        return next(filter(processes.is_alive, candidates), 0)

    def _update_end(self, program: int, now: float) -> None:
        """Note when the program has ended. A shell may start another one, which takes that back."""
        if program and self.signs.raised == NEVER:
            self._update(ended=NEVER)
        elif self.family.first and self.signs.is_at_work:  # without a first process, a missing program proves nothing
            self._update(ended=now)

    def _update_state(self, program: int, now: float) -> None:
        """Note why the program cannot run, or else why its wrapper cannot."""
        state = processes.odd_state(program)
        if state == self.signs.state == processes.DEBUGGED:  # twice, because a profiler stops it for a moment
            self._update(debugged=now)

        if not state and program != self.family.first:
            state = processes.odd_state(self.family.first)
        self._update(state=state)

    def _take_sample(self, sample: Sample, now: float) -> None:
        """Turn a sample into signs."""
        is_fresh = now - sample.at < MUTE_SECONDS
        awaited = _find_awaited(sample, is_fresh=is_fresh)

        # Samples end when Python exits. Otherwise a late one has three causes: exec() has replaced the program,
        # the process cannot run, or a call holds the GIL. That call may be a collective only if it has begun some.
        is_late = not is_fresh and sample.has_counts and sample.awaited != Awaited.EXIT
        is_replaced = is_late and self._memory.was_dropped_by(sample.pid)
        can_run = not self.signs.state
        is_mute = is_late and not is_replaced and can_run and bool(sample.begun)

        # A mute worker has run to take the GIL. A worker of an older release does not count a loop that sleeps as
        # running, and says "polls" instead. The loop of a DataLoader that waits for a batch is no work.
        is_polling = sample.polls and sample.awaited != Awaited.LOADER
        ran_at = sample.at if is_mute or is_polling else sample.moved_at

        seconds_in_place = sample.at - max(sample.counted_at, sample.moved_at)
        is_blocked = is_fresh and sample.is_blocked and seconds_in_place >= BLOCKED_SECONDS
        debugged_at = sample.at if sample.is_in_debugger else NEVER

        self._update(
            counted=_time_or_never(sample.counted_at),
            ran=_time_or_never(ran_at),
            debugged=max(self.signs.debugged, debugged_at),
            is_mute=is_mute,
            is_blocked=is_blocked,
            raised_timeout=sample.raised_timeout,
            has_joined=sample.stage == Stage.JOINED,
            begun=sample.begun,
            pending=tuple(sample.pending),
            awaited=awaited,
            stack=sample.stack if is_fresh else "",
            blindness=_find_blindness(sample, is_replaced=is_replaced),
            sampling_error=sample.error,
            gaps=frozenset(gap for gap in Gap if gap in sample.gaps),  # a later release may know more kinds
            doers={**self.signs.doers, "ran": self._describe_process(sample.pid)},
        )

    # --- what its processes do -------------------------------------------------------------------------------

    def _look_at_standstill(self, program: int, sample: Sample | None, now: float, connections: Connections) -> None:
        """The worker does not move. Find out whether it works. ``program`` is 0 if that has ended."""
        self.family.look()
        if not program:
            self._look_for_work(None, now, connections)
            return

        # The sample says nothing if another process may be the one that trains.
        if sample is None or sample.pid != program or self._may_hide_program(sample):
            self._update(blindness="no sample", is_mute=False)

        # A worker that cannot be judged counts as working, unless a signal has stopped it.
        if not self.signs.blindness:
            self._look_for_work(sample, now, connections)
        elif self.signs.state != processes.STOPPED:
            self._assume_work(sample, now)

    def _assume_work(self, sample: Sample | None, now: float) -> None:
        """Hold off ``hang_timeout``. Also hold off ``stall_timeout``, unless the worker's moves can be seen."""
        # Without a flight recorder, the counts still show when a collective begins.
        shows_moves = sample is not None and sample.has_counts and self.signs.blindness == "no counters"
        if shows_moves:
            self._update(unmeasured=now)
        else:
            self._update(unknown=now)

    def _may_hide_program(self, sample: Sample) -> bool:
        """Whether another process may be the one that trains. Our module does not enter the children of a Python."""
        is_training = sample.stage == Stage.JOINED or sample.awaited in (Awaited.PEERS, Awaited.LOADER)
        if is_training:
            return False

        family = self.family
        others = set(family.living) - {sample.pid, *family.ancestors(sample.pid)}
        if any(map(processes.trains, others)):
            return True

        # A fork runs the same program, and a process that has left the worker's session is a daemon.
        other_programs = [pid for pid in others.intersection(family.attached) if not family.members[pid].is_fork]

        # A Python without torch may be a wrapper, such as conda run: it waits for a child, or has started a Python.
        if sample.stage == Stage.STARTED:
            if self.signs.awaited is Awaited.TASK:
                return bool(other_programs)
            return any(map(processes.is_python, other_programs))

        # A shell may have started a helper first, which is sampled. The program is then beside it, and not below it.
        if sample.pid == family.first:
            return False
        beside = (pid for pid in other_programs if sample.pid not in family.ancestors(pid))
        return any(map(processes.is_python, beside))

    def _look_for_work(self, sample: Sample | None, now: float, connections: Connections) -> None:
        """Note the signs of work. Without a ``sample``, the program has ended, and a shell runs whatever follows it."""
        if self._work_meters is None:
            self._work_meters = Activity(window=self._hang_timeout / 4), Traffic()  # so slow work shows in time
        activity, traffic = self._work_meters

        situation = Situation(
            program=sample.pid if sample else self.family.first,
            still_seconds=now - self.signs.last(MOVE),
            waits_for_peers=sample is not None and self.signs.awaited is Awaited.PEERS,
            waits_for_task=sample is None or self.signs.awaited is Awaited.TASK,
            python_threads=sample.threads if sample else (),
        )
        if self._may_work_unseen():
            self._update(unmeasured=now)

        pids = self.family.living
        threads = read_threads(pids)
        carried = traffic.look(pids, connections)
        pid_by_sign = activity.find_work(threads, carried, situation, now)

        # Each kind of work has the name of its field in Signs.
        times = dict.fromkeys(pid_by_sign, now)
        doers = {sign: self._describe_process(pid) for sign, pid in pid_by_sign.items()}
        self._update(**times, doers={**self.signs.doers, **doers})

    def _may_work_unseen(self) -> bool:
        """Whether the worker may read, write or send, and this system does not tell."""
        missing = sources.missing()
        if Source.IO in missing:
            return True
        if Source.SOCK_DIAG not in missing:
            return False

        # Without sock_diag, the traffic of the whole host is an upper limit for that of the worker.
        before = self._host_bytes
        self._host_bytes = carried_by_host()
        if not before:
            return True  # this is the first look, or the host's traffic is unknown too
        return abs(self._host_bytes - before) >= BYTES * self._interval

    def _look_for_cpu_use(self, now: float) -> None:
        """Note whether the family has computed since the last look for a save."""
        before = self._ticks
        self._ticks = sum(stat.ticks for stat in self.family.members.values())
        seconds = now - self._looked_for_save_at
        if self._ticks - before >= CPU * processes.TICKS * seconds:
            self._update(computed=now)

    def _describe_process(self, pid: int) -> str:
        stat = self.family.members.get(pid)
        return f"process {pid} ({stat.name})" if stat else f"process {pid}"


def _choose_interval(options: Mapping[str, Any]) -> float:
    """Return the seconds between two looks at the processes. Looks more often than the samples would find no news."""
    intervals = [max(INTERVAL, timeout / 10) for timeout in timeouts_of(options)]
    return min([LONGEST_INTERVAL, *intervals])


def _time_or_never(time: float) -> float:
    """In the shared memory, 0 means that something has not happened."""
    return time or NEVER


def _is_step(number: float) -> bool:
    """A negative number marks that there is no step. A program may also report NaN or infinity."""
    return 0 <= number < math.inf


def _find_awaited(sample: Sample, *, is_fresh: bool) -> Awaited:
    """Return whom the main thread of a worker waits for."""
    if is_fresh and sample.pending:
        return Awaited.PEERS

    # No sample follows the one at Python's exit. A process group is destroyed then, which waits for the peers.
    if sample.awaited == Awaited.EXIT and sample.begun:
        return Awaited.PEERS

    # A worker of a later release may send a value that this launcher does not know.
    is_known = sample.awaited in list(Awaited) and sample.awaited != Awaited.UNKNOWN
    if is_fresh and is_known:
        return Awaited(sample.awaited)

    # The kernel also sees a wait that Python's frames do not show, as in os.system().
    return Awaited.TASK if processes.waits_for_child(sample.pid) else Awaited.UNKNOWN


def _find_blindness(sample: Sample, *, is_replaced: bool) -> Literal["no sample", "no counters"] | None:
    if is_replaced:
        return "no sample"  # this one is of the program before exec()
    if not sample.is_readable:
        return "no counters"
    return None
