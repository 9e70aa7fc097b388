"""Follows each start until it has reached its goal, or cannot reach it."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from rdzv_drill.judging.goals import LONGEST_DELAY, Goal, Progress, has_used_each_optimizer, is_reached
from rdzv_drill.judging.starts import Ending, Start, Watch, ending_of
from rdzv_drill.judging.trials import Options
from rdzv_drill.probe.journal import pause
from rdzv_drill.probe.records import Update
from rdzv_drill.running.job import Job, variables_for
from rdzv_drill.running.leftovers import Leftovers
from rdzv_drill.running.processes import bytes_written, has_torch, is_busy
from rdzv_drill.running.reading import JournalReader, is_disturbed, last_output

NAMES = ("first", "second", "third", "fourth", "fifth", "sixth")

LOOK_EVERY, SAY_EVERY = 1.0, 5.0
"""Seconds between two looks at the processes, and two lines of progress."""

QUIET, LONGEST_SAVE = 0.3, 60.0
"""The kill waits until the job has written nothing for the first of these times, but no longer than the second."""


class Runner:
    """Starts the command again and again, with the logs and journals in ``folder``."""

    def __init__(self, command: Sequence[str], folder: Path, options: Options, say: Callable[[str], None]) -> None:
        self._command, self._folder, self._timeout, self._say = command, folder, options.timeout, say
        self._names = iter(NAMES)
        folder.touch()  # the times of files come from a coarser clock than time.time()
        self._guard_before = 0 if options.may_overwrite else folder.stat().st_mtime_ns
        self._previous: tuple[float, float] | None = None
        self.leftovers = Leftovers()

    def run(self, goal: Goal) -> Start:
        """Run the command, and kill it at its goal."""
        name = next(self._names)
        self._say(f"{name.capitalize()} start: {_describe(goal)}.")
        log, path = self._folder / f"{name}.log", self._folder / f"{name}.journal"
        journal, began = JournalReader(path, self.leftovers), time.monotonic()
        variables = variables_for(
            path, guard_before=self._guard_before, to_interrupt=goal.to_interrupt, previous=self._previous
        )
        with Job(self._command, variables, log) as job:
            ending, last_step = self._follow(job, journal, goal)
            is_saving = ending is Ending.KILLED and not self._await_saves(job, journal)
            end = job.end()
        journal.read_on()
        trained_for = time.monotonic() - min((update.at for update in journal.updates), default=began)
        self._previous = time.time() - trained_for - 0.02, time.time()  # the clock of files lags by a tick
        return Start(
            name=name,
            ending=Ending.GUARDED if journal.guarded else ending,
            last_step=max(last_step, goal.steps),
            is_step_chosen=bool(goal.steps),
            began=began,
            updates=tuple(journal.updates),
            saves=journal.saves(),
            full_saves=journal.saves(needs_optimizer=True),
            saves_in_background=bool(journal.background_writers),
            is_saving=is_saving,
            has_written=bool(journal.writers),
            interruption=journal.interruption,
            has_graph=journal.has_graph,
            is_probed=bool(journal.probed),
            status=end if isinstance(end, int) else None,
            error=end if isinstance(end, str) else next(iter(journal.guarded + journal.troubles), ""),
            output=last_output(log),
            is_disturbed=is_disturbed(log),
        )

    def _follow(self, job: Job, journal: JournalReader, goal: Goal) -> tuple[Ending, int]:
        """Return why the start is over, and its last step."""
        stepped_at = looked_at = seen_at = time.monotonic()
        pacer, count, is_unseen = _Pacer(journal, goal, self._say), 0, False
        while True:
            end, now = job.end(), time.monotonic()
            has_processes = end is None or bool(job.processes())
            journal.read_on()  # after those looks, so that no step of an ended job is missed
            for update in journal.updates[count:]:
                pacer.take(update)
                count, stepped_at = count + 1, now
            if now - looked_at > LOOK_EVERY and not count:
                looked_at, is_unseen = now, any(pid not in journal.probed and has_torch(pid) for pid in job.processes())
            if not is_unseen or count:
                seen_at = now
            watch = Watch(
                world=journal.updates[-1].world if count else 1,
                ranks_at_end=sum(update.turn >= pacer.last_turn for update in journal.latest.values()),
                end=end,
                has_processes=has_processes,
                has_trouble=bool(journal.troubles),
                is_guarded=bool(journal.guarded),
                is_interrupted=journal.interruption is not None,
                seconds_without_step=now - stepped_at,
                seconds_unseen=now - seen_at,
            )
            if ending := ending_of(watch, self._timeout):
                return ending, pacer.progress.step
            pause(now - stepped_at)

    def _await_saves(self, job: Job, journal: JournalReader) -> bool:
        """Return whether the job has stopped writing. Only an interruption is meant to damage a checkpoint."""
        deadline, before = time.monotonic() + LONGEST_SAVE, -math.inf
        if journal.background_writers and not journal.interruption:
            self._say(f"  waiting up to {LONGEST_SAVE:.0f} s for a save in the background")
        while time.monotonic() < deadline:
            journal.read_on()
            written = sum(map(bytes_written, job.processes()))
            is_idle = not any(map(is_busy, journal.background_writers))
            if journal.interruption or journal.guarded or (is_idle and written - before < 4096):  # a log writes less
                return True
            before = written if is_idle else -math.inf
            time.sleep(QUIET)
        return False


class _Pacer:
    """Lets the job make one step after the other. So all ranks stop after the same step, however fast they are."""

    def __init__(self, journal: JournalReader, goal: Goal, say: Callable[[str], None]) -> None:
        self._journal, self._goal, self._say = journal, goal, say
        self._said_at = 0.0
        self.progress = Progress()
        self.last_turn = self._reached_at = math.inf

    def take(self, update: Update) -> None:
        if update.turn <= self.progress.turn or update.turn > self.last_turn:
            return
        self.progress = progress = self.progress.after(update, self._goal)
        goal = self._goal if progress.loaded_after is not None else self._goal.without_load or self._goal
        saves = self._journal.saves(needs_optimizer=goal.needs_optimizer)
        if is_last := is_reached(goal, progress, saves, is_in_background=bool(self._journal.background_writers)):
            self._reached_at = min(self._reached_at, update.step)
            is_last = has_used_each_optimizer(goal, progress, saves) or update.step > self._reached_at + LONGEST_DELAY
        if is_last:
            self.last_turn = update.turn
        else:
            self._journal.open_gate(update.turn)
        if is_last or self.progress.seconds - self._said_at > SAY_EVERY:
            self._said_at = self.progress.seconds
            saved = f"saved after step {saves[-1]}" if saves else "no save yet"
            self._say(f"  in this start: step {update.step}, {saved}")


def _describe(goal: Goal) -> str:
    if goal.interrupts_save:
        return "it is killed during its next save"
    if goal.awaits_save:
        return "it is killed a few steps after a save" + " in the next epoch" * goal.awaits_epoch
    return f"it is killed after {goal.steps} steps"
