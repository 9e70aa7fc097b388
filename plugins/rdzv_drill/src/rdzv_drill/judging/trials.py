"""Plans a drill's restarts: a first resume, and then *trials*, harder cases such as a kill during a save.

It also says what the drill leaves untried.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from enum import IntEnum
from os.path import basename

from rdzv_drill.judging import findings, results
from rdzv_drill.judging.epochs import epoch_length, epoch_starts
from rdzv_drill.judging.findings import Finding, Outcome, Result, Untried, Verdict, worst_of_each_part
from rdzv_drill.judging.goals import Goal, goal_of_repetition
from rdzv_drill.judging.history import joined, may_have_loaded_newer_save, without_warm_up
from rdzv_drill.judging.starts import Ending, Start
from rdzv_drill.judging.verdict import judge, verdict_if_incomparable
from rdzv_drill.probe.records import Role

SECOND_RESUME = "second resume"
KILL_IN_SAVE = "kill during a save"
NEW_EPOCH = "epoch change"
TRIALS = (SECOND_RESUME, KILL_IN_SAVE, NEW_EPOCH)

EXTRA_STEPS = 200
"""A later start makes at most twice the steps of the first, plus these. They may serve to reach an epoch's end."""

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
    first = run(Goal(fewest_steps=options.kill_at) if options.kill_at else Goal(awaits_save=True))
    if verdict := verdict_if_incomparable(first):
        return verdict
    return _Trials(run, options, first).carry_out()


class _Trials:
    """Makes the restarts. Each one tests the resume from the previous kill, and then trains on until its own kill."""

    def __init__(self, run: Run, options: Options, first: Start) -> None:
        self._run = run
        self._options = options
        self._first_start = first
        self._last_counted_start = first
        self._history = first
        """One made-up ``Start`` that joins the steps of all starts so far. At first, those are the first start's."""
        self._most_steps = 2 * first.last_step + EXTRA_STEPS
        self._epoch_length = epoch_length(first.updates_of_lowest_rank())
        """In steps; None if no data loader shows it."""
        self._verdicts: list[Verdict] = []
        self._resumed_after: list[int] = []
        """For each resume that has passed, the step after which its checkpoint was saved."""
        self._rows: list[Finding] = []

    def carry_out(self) -> Verdict:
        """Restart the job until a resume does not pass, or all trials are done."""
        trial = None  # the first resume is no trial
        for goal, next_trial in self._plan_restarts():
            if not self._restart(trial, goal):
                break
            trial = next_trial

        # A job may start over because its first save was only an export. If the last start has written a real
        # checkpoint, begin the drill again with that start as the first.
        can_begin_again = self._has_started_over() and _is_resumable(self._last_counted_start)
        if can_begin_again and not _is_resumable(self._first_start):
            return _Trials(self._run, self._options, self._last_counted_start).carry_out()
        return self._sum_up()

    def _has_started_over(self) -> bool:
        cost = self._verdicts[-1].cost
        has_loaded_checkpoint = cost is not None and cost.resumed_after != 0
        return not self._resumed_after and not has_loaded_checkpoint

    def _sum_up(self) -> Verdict:
        """Return the drill's final verdict: that on the last restart, with the cost of the first restart.

        Its report has one row for each part that was checked, such as the weights, with the worst finding of all
        restarts.
        """
        verdict = self._verdicts[-1]
        if verdict.outcome is Outcome.RIGHT:
            *earlier, latest = map(str, sorted(set(self._resumed_after)))
            which = f"resumes after steps {', '.join(earlier)} and" if earlier else "resume after step"
            verdict = replace(verdict, reason=f"The {which} {latest} repeated correctly.", not_tried=self._untried())

        rows = worst_of_each_part(self._rows)
        rows.sort(key=lambda row: row.part in TRIALS)  # the trials come last
        return replace(verdict, findings=tuple(rows), cost=self._verdicts[0].cost)

    def _plan_restarts(self) -> Iterator[tuple[Goal, str | None]]:
        """Yield the goal of each restart, and the trial that the restart after it will be.

        The caller makes each restart before it asks for the next.
        That changes ``_history`` and ``_last_counted_start``.
        """
        goal = goal_of_repetition(self._history) if self._options.is_quick else self._until_save()
        if self._first_start.save_steps and not _is_resumable(self._first_start):
            # The saves so far may be exports, so the job may rightly start over. If it loads nothing, let it train
            # until it has written a checkpoint with the optimizer.
            until_full_save = Goal(awaits_save=True, needs_optimizer=True, most_seconds=self._options.timeout)
            goal = replace(goal, fallback_without_load=until_full_save)
        yield goal, SECOND_RESUME
        if self._options.is_quick:
            return

        yield replace(self._until_save(), interrupts_save=True), KILL_IN_SAVE
        if not self._last_counted_start.interruption:  # the drill has found no save to interrupt
            return

        # This trial comes last, because the job may end with the epoch.
        yield replace(self._until_save(), awaits_epoch=self._needs_epoch()), NEW_EPOCH

        # Restart once more only if the newest checkpoint tests an epoch change better than the earlier resumes did.
        best_tried = max(map(self._epoch_of, self._resumed_after))
        newest_checkpoint = self._history.checkpoint_steps[-1]
        if self._epoch_of(newest_checkpoint) > best_tried:
            yield goal_of_repetition(self._history), None

    def _until_save(self) -> Goal:
        goal = goal_of_repetition(self._history)
        return replace(goal, awaits_save=True, most_steps=self._most_steps, most_seconds=self._options.timeout)

    def _restart(self, trial: str | None, goal: Goal) -> bool:
        """Make a start and judge it. Return whether it has passed, and has left something new to resume from.

        ``trial`` names what the resume of this start tests.
        """
        before = self._last_counted_start
        start = without_warm_up(self._history, self._run(goal))
        # The history may lack the steps of a start that was killed during a save, but they are known to work.
        proven_steps = before.steps_made if before.interruption else 0
        verdict = judge(self._history, start, proven_steps=proven_steps)

        # The interrupted save may have been usable. A job that has loaded it is beyond the history and repeats no step.
        # That looks like a fault but is none, so end the trials without this verdict.
        is_wrong_without_crash = verdict.outcome is Outcome.WRONG and not start.status
        may_have_loaded_interrupted_save = before.interruption and is_wrong_without_crash
        if may_have_loaded_interrupted_save and may_have_loaded_newer_save(self._history, start):
            return False

        if trial and verdict.outcome is not Outcome.RIGHT:
            verdict = _name_trial(trial, verdict, before)
        self._last_counted_start = start
        self._verdicts.append(verdict)
        self._rows += verdict.findings
        if verdict.outcome is not Outcome.RIGHT or not verdict.cost:  # each pass has a cost, which names its checkpoint
            return False

        self._note_pass(trial, verdict.cost.resumed_after)
        has_saved = bool(start.full_save_steps if goal.needs_optimizer else start.save_steps)
        if has_saved:  # otherwise the next start repeats the same steps
            self._history = joined(self._history, start, verdict.cost.resumed_after)
        has_left_something_new = has_saved or start.interruption is not None
        return start.ending is Ending.KILLED and has_left_something_new

    def _note_pass(self, trial: str | None, resumed_after: int) -> None:
        """Record a correct resume, and add a row to the report for each trial that it has passed.

        That also depends on the checkpoint that the job has chosen: whether it is newer than that of the first resume,
        and whether an epoch has ended between the two.
        """
        self._resumed_after.append(resumed_after)
        passed = {
            SECOND_RESUME: resumed_after > self._resumed_after[0],
            KILL_IN_SAVE: trial == KILL_IN_SAVE,
            NEW_EPOCH: self._epoch_of(resumed_after) > _Epoch.SAME,
        }
        ranks = tuple(self._first_start.updates_by_rank())
        self._rows += [Finding(part=part, result=Result.RESTORED, ranks=ranks) for part in TRIALS if passed[part]]

    def _epoch_of(self, checkpoint: int) -> _Epoch:
        ends = [update.step - 1 for _, update in epoch_starts(self._history.updates_of_lowest_rank())]
        if not any(self._resumed_after[0] <= end <= checkpoint for end in ends):
            return _Epoch.SAME
        return _Epoch.AT_AN_END if checkpoint in ends else _Epoch.WITHIN_A_LATER

    def _needs_epoch(self) -> bool:
        """Whether no checkpoint follows the end of an epoch yet, and such an end is near."""
        if not self._epoch_length:
            return False
        checkpoint = self._history.checkpoint_steps[-1]
        steps_to_end = -checkpoint % self._epoch_length
        return steps_to_end <= EXTRA_STEPS and self._epoch_of(checkpoint) is _Epoch.SAME

    def _untried(self) -> tuple[Untried, ...]:
        """Return what the passed resumes say nothing about, each with advice on how to try it."""
        parts = [row.part for row in self._rows]
        untried = [Untried(what=trial, how=self._how_to_try(trial)) for trial in TRIALS if trial not in parts]
        # Each resume that could compare the result of a step has left one row for that.
        compared_results = parts.count(results.PART)
        passed_resumes = len(self._resumed_after)
        if compared_results < passed_resumes:
            untried.append(Untried(what=results.PART, how=findings.HOW_TO_REPEAT))

        # Buffers and averages are compared by a survey: the list of all tensors that rank 0 makes in the step after a
        # save. It makes none if the drill has not seen that save on rank 0.
        step_after_save = self._resumed_after[0] + 1
        first_repeated = [update for update in self._first_start.updates if update.step == step_after_save]
        survey = [tensor for update in first_repeated for tensor in update.survey]
        if not survey:
            untried.append(findings.OTHER_TENSORS)
        names = [tensor.full_name for tensor in survey if tensor.role is Role.UNREADABLE]
        if names:
            untried.append(Untried(what="unreadable tensors", how=f"Compare them by hand. One is {min(names)}."))
        if self._first_start.has_cuda_graph:
            untried.append(findings.GRAPHS)
        return (*untried, *findings.NEVER_TRIED)

    def _how_to_try(self, trial: str) -> str:
        """Say why the drill has not reached a trial, and what the user can change."""
        if self._options.is_quick:
            return "Run the drill without --quick."
        if trial == KILL_IN_SAVE and self._last_counted_start.interruption:
            return (
                "The job seems to have loaded the interrupted save, so it repeated no step. Compare the loss by hand."
            )
        if trial == NEW_EPOCH and not self._epoch_length:
            return "No DataLoader shows where an epoch ends. Set --kill-at two steps after the end of one."
        if self._last_counted_start.ending is Ending.EXITED and not self._last_counted_start.status:
            return "The job finished too soon. Let it train for longer."
        if trial == NEW_EPOCH and self._epoch_length:
            # The end of the epoch was too far away. A kill two steps after it leaves room for a save in the new epoch.
            return f"Use a smaller dataset, or --kill-at={self._epoch_length + 2}."
        if trial == KILL_IN_SAVE and self._last_counted_start.save_steps:
            return "The drill saw no file that it could interrupt. Save with torch.save() to a local path."
        return "The job did not save and load a further checkpoint in time. Save more often, or raise --timeout."


def _is_resumable(start: Start) -> bool:
    """Whether it has left a whole checkpoint with the optimizer. If not, a job that starts over is tried again."""
    return bool(start.full_save_steps and start.confirmed_checkpoint_steps) and not verdict_if_incomparable(start)


def _name_trial(trial: str, verdict: Verdict, before: Start) -> Verdict:
    """Name the trial, such as the kill during a save, in the verdict of a restart that has not passed.

    For a fault, the trial gets a row, which after an interrupted save replaces all others. ``before`` is the run whose
    kill prepared the trial.
    """
    verdict = replace(verdict, reason=f"{verdict.reason} That was after the {trial}.")
    if verdict.outcome is Outcome.UNKNOWN:  # no fault was found, so the trial gets no row
        return verdict
    fault = next(row for row in verdict.findings if row.result is Result.NOT_RESTORED)
    if not before.interruption:
        row = replace(fault, part=trial, detail="only the earlier resumes were correct", remedy=None)
        return replace(verdict, findings=(*verdict.findings, row))

    # The earlier resumes were correct, so the interrupted save has caused all differences. One row replaces them all.
    name = basename(before.interruption.path)
    when = f"with {name} incomplete" if before.interruption.is_damaged else f"just before the new {name}"
    row = replace(fault, part=trial, detail=f"{when}: {fault.detail}", remedy=findings.ATOMIC)
    return replace(verdict, findings=(row,))
