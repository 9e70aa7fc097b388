"""How a launcher goes on: it lets its workers run, stops them, joins again, or exits.

:func:`supervise` is the only place that decides this. torchrun and the simulator call it again and again with what they
see, and carry out its order. It reads no clock, and knows neither processes nor torch. It does not judge stalls or
hosts: the leader does (``verdicts``), and its decision comes here as :class:`News`.

Workers are stopped only as fast as it buys something:

========================================== ==========================================================================
no next round will come, or none can yet   ``exit_timeout`` to end by themselves; longer while they write files
the next round waits for them, or has run  SIGTERM, and SIGKILL after ``kill_timeout``; later if they write files
a planned restart                          SIGTERM on all nodes together, and SIGKILL after ``shutdown_timeout``
========================================== ==========================================================================

During a notice, no worker is stopped because another has failed: it may be saving.
"""

from __future__ import annotations

import math
from enum import Enum
from typing import TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from rdzv_core.errors import RendezvousError
from rdzv_engine.for_launcher import News, Restart
from rdzv_launcher.rules.status import LauncherResult, exit_status, result_after

LONGEST_SAVE = 300.0
"""Seconds that workers which write files may take to end by themselves."""

SIGNAL_SECONDS = 0.5
"""A scheduler that signals all processes may reach the launcher so long after a worker."""

LEADER_SECONDS = 2.0
"""Seconds after the end of a notice that a launcher waits for the leader's restart. A new leader counts anew."""

UNKILLABLE_SECONDS = 20.0
"""Seconds after SIGKILL in which a process must end. One with much pinned memory needs several."""


class Work(Enum):
    """How the workers of a round have ended."""

    RUNNING = "they run, or were running when they were stopped"
    FINISHED = "all have exited with 0"
    GAVE_UP = "all have exited with 0, but after a signal or a notice"
    FAILED = "one has failed"


class Limits(Struct, frozen=True, kw_only=True):
    """The options of a launcher; all times in seconds."""

    exit_timeout: float = 20.0
    kill_timeout: float = 2.0
    shutdown_timeout: float = 30.0
    """torch's time between SIGTERM and SIGKILL."""
    evidence_timeout: float = 0.0
    """After the failure of another node: the time in which these workers may still show an error of their own."""
    verdict_timeout: float = 30.0
    """With no restart left: the time for the leader to answer. One of an older release never does."""
    finish_timeout: float | None = None
    leave_notice: float = 0.0
    fail_when_drained: bool = False
    can_restart: bool = True
    """False if the agent cannot go back from workers that have exited with 0."""
    max_restarts: int = 0


class Facts(Struct, frozen=True, kw_only=True):
    """What a launcher sees at one moment. Times are on its monotonic clock."""

    now: float
    news: News = News()
    work: Work = Work.RUNNING
    """As the exit statuses and errors of the workers show it: never ``GAVE_UP``."""
    has_workers: bool = True
    """A worker lives."""
    has_processes: bool = True
    """A process lives that this launcher can stop: a worker, or what a worker has left behind."""
    orphaned_at: float = -math.inf
    """When the last worker ended that has left an *orphan*: a process of its session that still lives."""
    wrote_at: float = -math.inf
    """When a worker that still lives last saved, or was in a pause that it has announced."""
    orphans_wrote_at: float = -math.inf
    has_error: bool = False
    """A worker has recorded an exception."""
    died_of_sigterm: bool = False
    """A worker that has ended had got SIGTERM. If all have exited with 0, its handler has ended them."""
    restarts_left: int = 0
    has_ranks: bool = True
    """False if the workers were started with ranks that are only assumed."""
    has_notice: bool = False
    """This node or another has given notice."""
    are_unaware: bool = False
    """The workers have last asked for a notice before this one came, as at the end of their training loop."""
    notice_ends_at: float = math.inf
    """When the time to save is over. A soft notice goes on while the workers of any node save."""
    sigterm_at: float | None = None
    """When this launcher got the SIGTERM that it outlives, with ``leave_notice``."""
    store_error: RendezvousError | None = None
    """The store has been away for too long."""
    hosts_store: bool = False
    """This node is rank 0."""


class State(Struct, frozen=True, kw_only=True):
    """What the supervisor remembers of one round. Each round begins with the defaults."""

    work: Work = Work.RUNNING
    ended_at: float | None = None
    """When the workers were first seen to have finished or failed."""
    is_charged: bool = False
    """Their failure costs a restart, unless the round turns out to have lost a member."""
    is_final: bool = False
    """It is charged, and no restart is left."""
    patient_since: float | None = None
    """Since when the workers have had time to end by themselves."""
    has_gathered: bool = False
    terminated_at: float | None = None
    kill_timeout: float = 0.0
    killed_at: float | None = None
    has_reported_stop: bool = False


class Ending(Enum):
    """Why a launcher exits."""

    OUTCOME = "the job has ended"
    NO_STORE = "the backend has been away for too long"
    NO_RESTART = "its workers have failed with no restart left, and the leader has not answered"
    FINISH_TIMEOUT = "its workers have finished, and finish_timeout is over"
    SIGTERM = "it got SIGTERM"
    UNKILLABLE = "a process has outlived SIGKILL"
    CANNOT_RESTART = "its workers have not finished, and its agent cannot restart them"


class GoOn(Struct, frozen=True):
    """The workers run, and nothing is wrong."""


class Wait(Struct, frozen=True, kw_only=True):
    """Ask again when something has changed, and at the latest at ``until``."""

    until: float = math.inf
    why: str = ""
    """Worth a line in the log, if it is not empty."""


class ReportEnd(Struct, frozen=True, kw_only=True):
    """Tell the other nodes how the workers have ended."""

    work: Work
    is_final: bool = False


class ReportStop(Struct, frozen=True):
    """Tell the leader that this node has no more evidence to add, and nothing more to save."""


class Gather(Struct, frozen=True):
    """Wait until all members know of a planned restart, so that no worker fails for a peer that was stopped first."""


class Terminate(Struct, frozen=True):
    """Collect the evidence, and send SIGTERM to all processes of the workers."""


class Kill(Struct, frozen=True, kw_only=True):
    """Send SIGKILL to those that are left so many seconds after SIGTERM."""

    after: float


class Rejoin(Struct, frozen=True):
    """Go to the barrier."""


class Exit(Struct, frozen=True, kw_only=True):
    """End the launcher with this status."""

    ending: Ending
    status: int


Order: TypeAlias = GoOn | Wait | ReportEnd | ReportStop | Gather | Terminate | Kill | Rejoin | Exit
Step: TypeAlias = tuple[State, Order]


def supervise(state: State, facts: Facts, limits: Limits) -> Step:
    """Return the next state of a launcher, and what it must do now."""
    if state.is_charged and _is_restart_free(facts):
        state = replace(state, is_charged=False, is_final=False)
    if state.terminated_at is not None:
        return _escalate(state, facts, limits) if facts.has_processes else _after_stop(state, facts, limits)
    if state.work is Work.RUNNING and facts.work is not Work.RUNNING:
        return _judge(state, facts, limits)
    if state.work is Work.FINISHED:
        return _after_finish(state, facts, limits)
    if not _must_stop(state, facts, limits):
        state = replace(state, patient_since=None, has_gathered=False)
        return _let_save(state, facts) if _is_in_notice(facts, limits) else (state, GoOn())
    return _stop(state, facts, limits)


def costs_restart(state: State, *, follows_loss: bool) -> bool:
    """Whether the round that ended in ``state`` costs one of ``--max-restarts``. Ask when the next one has formed.

    Only then is it known whether a member was lost: workers often fail sooner than a loss is noticed.
    """
    return state.is_charged and not follows_loss


# --- the workers have ended by themselves --------------------------------------------------------------------


def _judge(state: State, facts: Facts, limits: Limits) -> Step:
    ended_at = facts.now if state.ended_at is None else state.ended_at
    state = replace(state, ended_at=ended_at)
    # The SIGTERM that has ended a worker may still become this node's notice.
    may_get_notice = limits.leave_notice and facts.sigterm_at is None and facts.now < ended_at + SIGNAL_SECONDS
    if may_get_notice and (facts.work is not Work.FAILED or facts.died_of_sigterm):
        return state, Wait(until=ended_at + SIGNAL_SECONDS)
    is_leaving = facts.sigterm_at is not None or facts.has_notice
    if facts.work is Work.FAILED or (facts.died_of_sigterm and not is_leaving):
        is_charged = not _is_restart_free(facts)
        is_final = is_charged and facts.restarts_left <= 0
        failed = replace(state, work=Work.FAILED, is_charged=is_charged, is_final=is_final)
        return failed, ReportEnd(work=Work.FAILED, is_final=is_final)
    # A notice may come during the final export. The job succeeds only if the workers of all nodes are unaware of it.
    # But a script may learn of its own node's preemption from the cloud, and exit before it sees our notice.
    is_preempted = facts.news.has_own_notice or facts.sigterm_at is not None or facts.died_of_sigterm
    is_undisturbed = facts.are_unaware and not is_preempted
    has_finished = facts.has_ranks and (is_undisturbed or not is_leaving)
    work = Work.FINISHED if has_finished else Work.GAVE_UP
    return replace(state, work=work, patient_since=None), ReportEnd(work=work)


def _is_restart_free(facts: Facts) -> bool:
    """Something else than these workers has ended the round, and may have made them fail."""
    is_leaving = facts.has_notice or facts.sigterm_at is not None
    return is_leaving or not facts.has_ranks or facts.news.restart not in (None, Restart.FAILURE)


def _after_finish(state: State, facts: Facts, limits: Limits) -> Step:
    """Wait for the outcome of the job, or for the next round."""
    news, now = facts.news, facts.now
    if news.outcome is not None:
        return state, _exit(Ending.OUTCOME, facts, LauncherResult.STAYED)
    if facts.store_error is not None:
        return state, _exit(Ending.NO_STORE, facts, LauncherResult.STAYED)
    rejoin_at = math.inf
    if _is_needed_again(news) and limits.can_restart:
        # While no round can form, stay done: a silent member may come back, and finish too.
        since = now if state.patient_since is None else state.patient_since
        rejoin_at = since + limits.exit_timeout if news.lacks_nodes else now
        if now >= rejoin_at:
            return _terminate(state, facts, limits.kill_timeout)
        state = replace(state, patient_since=since)
    else:
        state = replace(state, patient_since=None)
    notice_ends = math.inf if facts.sigterm_at is None else facts.sigterm_at + limits.leave_notice
    if now >= notice_ends:
        return state, _exit(Ending.SIGTERM, facts, LauncherResult.TERMINATED)
    assert state.ended_at is not None
    leave_at = math.inf if limits.finish_timeout is None else state.ended_at + limits.finish_timeout
    if _is_in_notice(facts, limits):
        # Other members may have given up at the notice. The next round then needs this node.
        leave_at = max(leave_at, _notice_limit(facts))
        if news.restart is not None:
            leave_at = math.inf  # they have, and it joins that round at rejoin_at
    if now < leave_at:
        return state, Wait(until=min(rejoin_at, notice_ends, leave_at))
    if facts.hosts_store and not news.is_over:
        why = "finish_timeout is over, but this node stays: it is rank 0, and others use its TCPStore."
        return state, Wait(until=min(rejoin_at, notice_ends), why=why)
    return state, _exit(Ending.FINISH_TIMEOUT, facts, LauncherResult.STAYED)


def _is_needed_again(news: News) -> bool:
    """The round restarts for good. The leader takes a restart for a new node back when it sees a member done."""
    is_for_newcomer = news.restart is Restart.ADMISSION and news.is_planned
    return news.restart is not None and not is_for_newcomer and not news.is_failing


# --- a notice runs -------------------------------------------------------------------------------------------


def _is_in_notice(facts: Facts, limits: Limits) -> bool:
    return facts.has_notice and facts.news.outcome is None and limits.can_restart


def _notice_limit(facts: Facts) -> float:
    """Return when this launcher no longer waits for the leader to end the notice."""
    if facts.news.has_soft_notice:
        return facts.notice_ends_at + LONGEST_SAVE  # only the leader knows whether other nodes are still saving
    return facts.notice_ends_at + LEADER_SECONDS


def _let_save(state: State, facts: Facts) -> Step:
    """Stay in the round, also without workers: others may be saving, and may need this node's store for that."""
    if state.work is Work.FAILED and not facts.has_workers and not state.has_reported_stop:
        return replace(state, has_reported_stop=True), ReportStop()
    if facts.now >= facts.notice_ends_at:
        why = f"The time to save is over. The workers are stopped within {LEADER_SECONDS:g} s."
        if facts.news.has_soft_notice:
            why = (
                "leave_notice is over. The restart still waits while workers of any node write or have announced a "
                f"pause, for at most {LONGEST_SAVE:g} s in all. To end the wait, run `rdzv restart`."
            )
        return state, Wait(until=_notice_limit(facts), why=why)
    if state.work is Work.RUNNING:
        return state, GoOn()
    why = "A worker has failed during a notice. The others run until they have saved, or until the notice is over."
    return state, Wait(until=facts.notice_ends_at, why=why if state.work is Work.FAILED else "")


# --- the workers must stop -----------------------------------------------------------------------------------


def _must_stop(state: State, facts: Facts, limits: Limits) -> bool:
    if facts.news.waiting or facts.store_error is not None or not facts.has_ranks:
        return True
    if _is_in_notice(facts, limits):
        return facts.now >= _notice_limit(facts)
    return state.work is not Work.RUNNING


def _stop(state: State, facts: Facts, limits: Limits) -> Step:
    news = facts.news
    if news.is_left_behind:
        return _terminate(state, facts, limits.kill_timeout)
    is_ending = news.outcome is not None or facts.store_error is not None or _awaits_verdict(state, facts)
    is_planned = not is_ending and (news.is_planned or news.restart is Restart.REQUEST)
    if is_planned and news.is_planned and not state.has_gathered:
        return replace(state, has_gathered=True), Gather()
    if is_planned and news.restart is not Restart.STALL:
        # After a notice in which a peer has gone, the workers may hang in a collective. They have had their time.
        has_lost_peer = facts.has_notice and not state.has_gathered and facts.sigterm_at is None
        return _terminate(state, facts, limits.kill_timeout if has_lost_peer else limits.shutdown_timeout)
    since = facts.now if state.patient_since is None else state.patient_since
    wait = Wait(until=since)
    if is_ending or (news.lacks_nodes and facts.sigterm_at is None and facts.has_ranks):
        wait = _let_exit(since, facts, limits, is_ending=is_ending)
    elif news.restart is Restart.FAILURE and state.work is Work.RUNNING and not facts.has_error:
        wait = Wait(until=since + limits.evidence_timeout)
    if facts.now < wait.until:
        return replace(state, patient_since=since), wait
    return _terminate(state, facts, limits.kill_timeout)


def _awaits_verdict(state: State, facts: Facts) -> bool:
    """This node or another has failed with no restart left, and the leader has not closed the run yet."""
    return state.is_final or facts.news.is_failing


def _let_exit(since: float, facts: Facts, limits: Limits, *, is_ending: bool) -> Wait:
    """No round waits for the workers, so give them time to complete a save, or to print their error."""
    if not facts.has_workers and not facts.has_processes:
        return Wait(until=since)

    # A function that has returned is no worker any more. Its process stays until it is stopped.
    short_gap = min(limits.exit_timeout, limits.kill_timeout)
    until = max(since, facts.wrote_at) + (limits.exit_timeout if facts.has_workers else short_gap)

    # An orphan may be a monitor that writes a line now and then. So its time begins anew only with steady writes.
    has_orphans = facts.orphaned_at > -math.inf
    if has_orphans:
        until = max(until, max(since, facts.orphaned_at) + limits.exit_timeout, facts.orphans_wrote_at + short_gap)

    situation = "No next round is expected" if is_ending else "Too few nodes are here for the next round"
    grace = f"{limits.exit_timeout:g} s to end by themselves (exit_timeout)"
    why = ""
    if facts.has_workers:
        why = f"{situation}, so the workers get {grace}, and longer while they write."
    elif has_orphans and facts.now >= since + limits.kill_timeout:  # most orphans end at once
        why = f"{situation}, so the children of the workers get {grace}, and longer while they write steadily."
    return Wait(until=min(until, since + max(LONGEST_SAVE, limits.exit_timeout)), why=why)


def _terminate(state: State, facts: Facts, kill_timeout: float) -> Step:
    return replace(state, terminated_at=facts.now, kill_timeout=kill_timeout), Terminate()


def _escalate(state: State, facts: Facts, limits: Limits) -> Step:
    """Processes have outlived SIGTERM so far."""
    assert state.terminated_at is not None
    was_saving = max(facts.wrote_at, facts.orphans_wrote_at) >= state.terminated_at - state.kill_timeout
    if state.killed_at is not None:
        if facts.now < (until := state.killed_at + UNKILLABLE_SECONDS):
            return state, Wait(until=until)
        if was_saving and facts.now < (until := state.killed_at + LONGEST_SAVE):
            why = f"A killed worker has not ended. It was saving, so its file system gets {LONGEST_SAVE:g} s."
            return state, Wait(until=until, why=why)
        return state, _exit(Ending.UNKILLABLE, facts, LauncherResult.UNFIT)
    seconds, why = state.kill_timeout, ""
    if was_saving and limits.shutdown_timeout > seconds:
        seconds = limits.shutdown_timeout
        why = f"A worker writes files or has announced a pause, so it gets {seconds:g} s to end after SIGTERM."
    if facts.now < state.terminated_at + seconds:
        return state, Wait(until=state.terminated_at + seconds, why=why)
    return replace(state, killed_at=facts.now), Kill(after=seconds)


# --- all processes have ended --------------------------------------------------------------------------------


def _after_stop(state: State, facts: Facts, limits: Limits) -> Step:
    news, now = facts.news, facts.now
    if facts.sigterm_at is not None and news.outcome != "success":
        return state, _exit(Ending.SIGTERM, facts, LauncherResult.TERMINATED)
    if news.outcome is not None:
        has_failed = state.work is Work.FAILED and news.outcome == "ended"  # another node has not said how
        return state, _exit(Ending.OUTCOME, facts, LauncherResult.FAILED if has_failed else LauncherResult.STAYED)
    if facts.store_error is not None:
        result = result_after(facts.store_error, None, is_replaced=limits.fail_when_drained)
        return state, _exit(Ending.NO_STORE, facts, result)
    if not limits.can_restart:
        return state, _exit(Ending.CANNOT_RESTART, facts, LauncherResult.FAILED)
    ended_at = now if state.ended_at is None else state.ended_at
    may_get_sigterm = state.is_final or (state.is_charged and facts.died_of_sigterm)
    if may_get_sigterm and now < ended_at + SIGNAL_SECONDS:
        return state, Wait(until=ended_at + SIGNAL_SECONDS)
    if not _awaits_verdict(state, facts):
        return state, Rejoin()
    if not state.has_reported_stop:
        return replace(state, has_reported_stop=True), ReportStop()
    if news.is_failing:
        return state, Wait()
    if now < (until := ended_at + limits.verdict_timeout):
        return state, Wait(until=until)
    return state, _exit(Ending.NO_RESTART, facts, LauncherResult.FAILED)


def _exit(ending: Ending, facts: Facts, result: LauncherResult) -> Exit:
    return Exit(ending=ending, status=exit_status(facts.news.outcome, result))
