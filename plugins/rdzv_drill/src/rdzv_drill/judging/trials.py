"""The course of a drill: which starts it makes, and what it leaves untried.

A *start* is one run of the job's command, and its *goal* says when it is killed. The *history* joins the steps of all
starts so far. A *trial* is a harder case that follows the first resume. A *row* is a finding in the report.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from enum import IntEnum
from os.path import basename

from rdzv_drill.judging import findings, results
from rdzv_drill.judging.epochs import epoch_length, epoch_starts
from rdzv_drill.judging.findings import Finding, Outcome, Result, Untried, Verdict, worst_of_each_part
from rdzv_drill.judging.goals import Goal, repeating
from rdzv_drill.judging.history import is_beyond, joined, without_warm_up
from rdzv_drill.judging.starts import Ending, Start
from rdzv_drill.judging.verdict import judge, obstacle
from rdzv_drill.probe.records import Role

SECOND_RESUME = "second resume"
KILL_IN_SAVE = "kill during a save"
NEW_EPOCH = "epoch change"
TRIALS = (SECOND_RESUME, KILL_IN_SAVE, NEW_EPOCH)

NEAR = 200
"""A later start makes at most twice the steps of the first, and this many more. It waits so long for an epoch."""

Run = Callable[[Goal], Start]
"""Starts the job, and kills it at its goal."""


class _Epoch(IntEnum):
    """Where a checkpoint lies, seen from the first resume. A resume from a higher one shows more."""

    SAME = 0
    AT_AN_END = 1
    WITHIN_A_LATER = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """What the user has chosen."""

    kill_at: int | None = None
    timeout: float = 600.0
    is_quick: bool = False
    may_overwrite: bool = False


def run_trials(run: Run, options: Options) -> Verdict:
    """Start the job again and again. The first resume that does not pass ends the drill."""
    first = run(Goal(steps=options.kill_at) if options.kill_at else Goal(awaits_save=True))
    if verdict := obstacle(first):
        return verdict
    return _Trials(run, options, first).carry_out()


class _Trials:
    """Each start is the test of the kill before it, and runs on to prepare the next kill."""

    def __init__(self, run: Run, options: Options, first: Start) -> None:
        self._run = run
        self._options = options
        self._first = first
        self._last = first
        self._history = first
        self._most_steps = 2 * first.last_step + NEAR
        self._epoch_length = epoch_length(first.of_one_rank())
        self._verdicts: list[Verdict] = []
        self._resumed_after: list[int] = []
        """The checkpoint of each resume that has passed."""
        self._rows: list[Finding] = []

    def carry_out(self) -> Verdict:
        trial = None
        for goal, next_trial in self._plan_restarts():
            if not self._restart(trial, goal):
                break
            trial = next_trial

        # The first save may have been only an export. If the job has a real checkpoint now, begin again from that.
        if self._has_started_over() and _is_resumable(self._last) and not _is_resumable(self._first):
            return _Trials(self._run, self._options, self._last).carry_out()
        return self._sum_up()

    def _has_started_over(self) -> bool:
        cost = self._verdicts[-1].cost
        has_loaded_checkpoint = cost is not None and cost.resumed_after != 0
        return not self._resumed_after and not has_loaded_checkpoint

    def _sum_up(self) -> Verdict:
        """Return the verdict on the last start, with the rows of all starts and the cost of the first restart."""
        verdict = self._verdicts[-1]
        if verdict.outcome is Outcome.RIGHT:
            *earlier, latest = map(str, sorted(set(self._resumed_after)))
            which = f"resumes after steps {', '.join(earlier)} and" if earlier else "resume after step"
            verdict = replace(verdict, reason=f"The {which} {latest} repeated correctly.", not_tried=self._untried())

        rows = worst_of_each_part(self._rows)
        rows.sort(key=lambda row: row.part in TRIALS)  # the trials come last
        return replace(verdict, findings=tuple(rows), cost=self._verdicts[0].cost)

    def _plan_restarts(self) -> Iterator[tuple[Goal, str | None]]:
        """Yield the goal of each restart, and the trial that its kill prepares. Each depends on the starts before."""
        goal = repeating(self._history) if self._options.is_quick else self._until_save()
        if self._first.saves and not _is_resumable(self._first):
            # The job may start over with good reason. It then gets the time to write a real checkpoint.
            until_full_save = Goal(awaits_save=True, needs_optimizer=True, most_seconds=self._options.timeout)
            goal = replace(goal, without_load=until_full_save)
        yield goal, SECOND_RESUME
        if self._options.is_quick:
            return

        yield replace(self._until_save(), interrupts_save=True), KILL_IN_SAVE
        if not self._last.interruption:
            return

        # This trial comes last, because the job may end with the epoch.
        yield replace(self._until_save(), awaits_epoch=self._needs_epoch()), NEW_EPOCH
        best_tried = max(map(self._epoch_of, self._resumed_after))
        if self._epoch_of(self._history.checkpoints[-1]) > best_tried:
            yield repeating(self._history), None

    def _until_save(self) -> Goal:
        goal = repeating(self._history)
        return replace(goal, awaits_save=True, most_steps=self._most_steps, most_seconds=self._options.timeout)

    def _restart(self, trial: str | None, goal: Goal) -> bool:
        """Make a start and judge it. Return whether it has passed, and has left something new to resume from."""
        before = self._last
        start = without_warm_up(self._history, self._run(goal))
        verdict = judge(self._history, start, proven_steps=before.steps if before.interruption else 0)

        # The interrupted save may have been usable. A job that has loaded it repeats no step, and that is no fault.
        is_wrong_without_crash = verdict.outcome is Outcome.WRONG and not start.status
        if before.interruption and is_wrong_without_crash and is_beyond(self._history, start):
            return False

        if trial and verdict.outcome is not Outcome.RIGHT:
            verdict = _name_trial(trial, verdict, before)
        self._last = start
        self._verdicts.append(verdict)
        self._rows += verdict.findings
        if verdict.outcome is not Outcome.RIGHT or not verdict.cost:
            return False

        self._note_pass(trial, verdict.cost.resumed_after)
        has_saved = bool(start.full_saves if goal.needs_optimizer else start.saves)
        if has_saved:  # otherwise the next start repeats the same steps
            self._history = joined(self._history, start, verdict.cost.resumed_after)
        return start.ending is Ending.KILLED and (has_saved or start.interruption is not None)

    def _note_pass(self, trial: str | None, resumed_after: int) -> None:
        """What was tried depends on the checkpoint that the job has chosen."""
        self._resumed_after.append(resumed_after)
        passed = {
            SECOND_RESUME: resumed_after > self._resumed_after[0],
            KILL_IN_SAVE: trial == KILL_IN_SAVE,
            NEW_EPOCH: self._epoch_of(resumed_after) > _Epoch.SAME,
        }
        ranks = tuple(self._first.by_rank())
        self._rows += [Finding(part=part, result=Result.RESTORED, ranks=ranks) for part in TRIALS if passed[part]]

    def _epoch_of(self, checkpoint: int) -> _Epoch:
        ends = [update.step - 1 for _, update in epoch_starts(self._history.of_one_rank())]
        if not any(self._resumed_after[0] <= end <= checkpoint for end in ends):
            return _Epoch.SAME
        return _Epoch.AT_AN_END if checkpoint in ends else _Epoch.WITHIN_A_LATER

    def _needs_epoch(self) -> bool:
        """Whether no checkpoint follows the end of an epoch yet, and such an end is near."""
        if not self._epoch_length:
            return False
        checkpoint = self._history.checkpoints[-1]
        steps_to_end = -checkpoint % self._epoch_length
        return steps_to_end <= NEAR and self._epoch_of(checkpoint) is _Epoch.SAME

    def _untried(self) -> tuple[Untried, ...]:
        parts = [row.part for row in self._rows]
        untried = [Untried(what=trial, how=self._how_to_try(trial)) for trial in TRIALS if trial not in parts]
        if parts.count(results.PART) < len(self._resumed_after):  # not each resume could compare it
            untried.append(Untried(what=results.PART, how=findings.HOW_TO_REPEAT))

        # The probe lists the tensors of rank 0 in the step after a save, if it has seen that save.
        first_repeated = [update for update in self._first.updates if update.step == self._resumed_after[0] + 1]
        survey = [tensor for update in first_repeated for tensor in update.survey]
        if not survey:
            untried.append(findings.OTHER_TENSORS)
        if names := [tensor.full_name for tensor in survey if tensor.role is Role.UNREADABLE]:
            untried.append(Untried(what="unreadable tensors", how=f"Compare them by hand. One is {min(names)}."))
        if self._first.has_graph:
            untried.append(findings.GRAPHS)
        return (*untried, *findings.NEVER_TRIED)

    def _how_to_try(self, trial: str) -> str:
        if self._options.is_quick:
            return "Run the drill without --quick."
        if trial == KILL_IN_SAVE and self._last.interruption:
            return (
                "The job seems to have loaded the interrupted save, so it repeated no step. Compare the loss by hand."
            )
        if trial == NEW_EPOCH and not self._epoch_length:
            return "No DataLoader shows where an epoch ends. Set --kill-at two steps after the end of one."
        if self._last.ending is Ending.EXITED and not self._last.status:
            return "The job finished too soon. Let it train for longer."
        if trial == NEW_EPOCH and self._epoch_length:
            return f"Use a smaller dataset, or --kill-at={self._epoch_length + 2}."
        if trial == KILL_IN_SAVE and self._last.saves:
            return "The drill saw no file that it could interrupt. Save with torch.save() to a local path."
        return "The job did not save and load a further checkpoint in time. Save more often, or raise --timeout."


def _is_resumable(start: Start) -> bool:
    """Whether it has left a whole checkpoint with the optimizer. If not, a job that starts over is tried again."""
    return bool(start.full_saves and start.completed) and not obstacle(start)


def _name_trial(trial: str, verdict: Verdict, before: Start) -> Verdict:
    """Say which trial a start has not passed."""
    verdict = replace(verdict, reason=f"{verdict.reason} That was after the {trial}.")
    if verdict.outcome is Outcome.UNKNOWN:
        return verdict
    fault = next(row for row in verdict.findings if row.result is Result.NOT_RESTORED)
    if not before.interruption:
        row = replace(fault, part=trial, detail="only the earlier resumes were correct", remedy=None)
        return replace(verdict, findings=(*verdict.findings, row))

    # The earlier resumes were correct. So all that differs now comes from the interrupted save, and one row says so.
    name = basename(before.interruption.path)
    when = f"with {name} incomplete" if before.interruption.is_damaged else f"just before the new {name}"
    row = replace(fault, part=trial, detail=f"{when}: {fault.detail}", remedy=findings.ATOMIC)
    return replace(verdict, findings=(row,))
