"""Follows one start until it has made its steps, or cannot make them."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from pathlib import Path

from rdzv_drill.judging.starts import Ending, Start, Watch, ending_of
from rdzv_drill.running.job import Job, variables_for
from rdzv_drill.running.processes import bytes_written, has_torch
from rdzv_drill.running.reading import JournalReader, is_disturbed, last_output

POLL, LOOK_EVERY, SAY_EVERY = 0.02, 1.0, 5.0
"""Seconds between two reads of the journal, two looks at the processes, and two lines of progress."""

QUIET, LONGEST_SAVE = 0.3, 60.0
"""The kill waits until the job has written nothing for the first of these times, but no longer than the second."""


def run_start(
    command: Sequence[str], stem: Path, last_step: int, timeout: float, say: Callable[[str], None], *, is_restart: bool
) -> Start:
    """Run the command, and kill it after ``last_step``. The log and the journal get the name ``stem``."""
    log, path = stem.with_suffix(".log"), stem.with_suffix(".journal")
    journal, began = JournalReader(path), time.monotonic()
    with Job(command, variables_for(path, last_step, is_restart=is_restart), log) as job:
        ending = _follow(job, journal, last_step, timeout, say)
        if ending is Ending.KILLED:
            _await_saves(job)
        end = job.end()
    journal.read_on()
    return Start(
        ending=ending,
        last_step=last_step,
        began=began,
        updates=tuple(journal.updates),
        saves=tuple(sorted(journal.saves)),
        is_probed=bool(journal.probed),
        status=end if isinstance(end, int) else None,
        error=end if isinstance(end, str) else "".join(journal.troubles[:1]),
        output=last_output(log),
        is_disturbed=is_disturbed(log),
    )


def _follow(job: Job, journal: JournalReader, last_step: int, timeout: float, say: Callable[[str], None]) -> Ending:
    stepped_at = looked_at = said_at = seen_at = time.monotonic()
    count, said_step, is_unseen = 0, 0, False
    while True:
        end, now = job.end(), time.monotonic()
        has_processes = end is None or bool(job.processes())
        journal.read_on()  # after those looks, so that no step of an ended job is missed
        if len(journal.updates) > count:
            count, stepped_at = len(journal.updates), now
        if now - looked_at > LOOK_EVERY and not count:
            looked_at, is_unseen = now, any(pid not in journal.probed and has_torch(pid) for pid in job.processes())
        if not is_unseen or count:
            seen_at = now
        step = min(journal.steps.values(), default=0)
        if step > said_step and (not said_step or now - said_at > SAY_EVERY):
            say(f"  step {step} of {last_step}")
            said_step, said_at = step, now
        watch = Watch(
            world=journal.updates[-1].world if count else 1,
            ranks_at_end=sum(one >= last_step for one in journal.steps.values()),
            end=end,
            has_processes=has_processes,
            has_trouble=bool(journal.troubles),
            seconds_without_step=now - stepped_at,
            seconds_unseen=now - seen_at,
        )
        if ending := ending_of(watch, timeout):
            return ending
        time.sleep(POLL)


def _await_saves(job: Job) -> None:
    """A thread may still write the checkpoint. The drill tests the resume, and not a kill during a save."""
    deadline, before = time.monotonic() + LONGEST_SAVE, -1
    while time.monotonic() < deadline:
        written = sum(map(bytes_written, job.processes()))
        if before >= 0 and written - before < 4096:  # a log or a heartbeat writes less
            return
        before = written
        time.sleep(QUIET)
