"""What a leader writes.

``decide`` implements rules 3, 4, 5, 7, 8, 13 and 15 to 21 of the protocol: may a new round form, when, and with which
nodes? Must the current round restart? The leader calls it when the roster changes, when a keep-alive is answered, and
at the time that the last decision asked for. It returns the next register, or the reason why there is none. It reads
no clock: ``now`` is the leader's monotonic time.

If several rules apply, this order decides: a closed run stays closed; during a hold (rule 13) nothing is written; if
the job has an outcome, the run ends, even if other nodes wait; a round forms if it may; only then are members
told to restart, unless they have time to save after a notice; bad nodes and the end of a notice come last.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from rdzv_core.text import some
from rdzv_engine.machine.abilities import Ability
from rdzv_engine.machine.bad_nodes import futility
from rdzv_engine.machine.causes import failure_cause
from rdzv_engine.machine.jobs import common_origin, may_join, nodes_of_job, of_one_job
from rdzv_engine.machine.outcome import End, describe_loss, end_of_job, losses_to_tell, outlook_of
from rdzv_engine.machine.placement import choose, place
from rdzv_engine.machine.reach import retry_pause, unreachable
from rdzv_engine.machine.record import (
    COMMAND_ATTRIBUTE,
    ONCE_ATTRIBUTE,
    Record,
    all_have_ability,
    common_minor,
    most_common_nnodes,
)
from rdzv_engine.machine.register import (
    LISTED_RANKS,
    Closed,
    Outlook,
    Register,
    Restart,
    Unfit,
    closing,
    rewritten,
)
from rdzv_engine.machine.round_ids import RoundFacts, make_round_id
from rdzv_engine.machine.rules import Policy, Rules
from rdzv_engine.machine.verdicts import (
    has_time_to_save,
    intervention,
    judge_unfit,
    pause_before,
    planned_notice,
    restart_without_bad_host,
    settle_round,
)
from rdzv_engine.machine.view import NodeGroups, View, group_nodes, next_life

HOLD_INTERVALS = 2.0
"""Keep-alive intervals that a leader waits after a loss of data, so that nodes can write what they know (rule 13)."""

LIST_DELAY = 1.0
"""Seconds before the register lists members that have finished, for each 1,000 members: a write wakes all nodes.
Most jobs have ended by then."""

BURST = 1.0
"""Seconds to wait for further losses after several members were lost, unless ``regroup`` is set."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteStamp:
    """New random names that a decision can write, and who decides and when, for people."""

    life: str
    round_id: str
    write_id: str
    by: str
    """The leader's id."""
    at: str
    """Wall time as text."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hold:
    """Something that the leader waits for, until this time."""

    cause: str
    until: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Timers:
    """What a leader remembers between decisions. A new leader starts with the defaults."""

    min_since: float | None = None
    """Since when ``min_nodes`` candidates have been at the barrier."""
    min_round: str = ""
    told_since: float | None = None
    """Since when the members have known that they must restart, or that the run is closed."""
    told_round: str = ""
    ending_since: float | None = None
    """Since when the job has had an end that waits for its time."""
    unlisted_since: float | None = None
    """Since when members have finished that the register does not list."""
    hold: Hold | None = None
    pending: Hold | None = None
    """The intervention that waits for its time."""
    pause: Hold | None = None
    """The pause after a failed round."""
    overstayed: frozenset[tuple[str, int]] = frozenset()
    """Id and ``seq`` of members that did not leave in time: ignored until they announce again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """The result of :func:`decide`."""

    register: Register | None = None
    """The register to write, or None."""
    member_ids: tuple[str, ...] = ()
    """The members of a new round in order of rank. Publish their pages before you write the register."""
    wake_at: float | None = None
    """When to decide again, even if nothing changes."""
    last_call_until: float | None = None
    """When the round forms, if it only waits for more nodes."""
    outvoted: bool = False
    """Most nodes have other rules than this leader, and there is no register yet: another node should lead."""
    timers: Timers
    why: str


def decide(view: View, rules: Rules, policy: Policy, timers: Timers, now: float, stamp: WriteStamp) -> Decision:
    """Decide what the leader writes. This function itself writes nothing.

    Args:
        view: The register and the roster, both just read.
        rules: The leader's rules. If they differ from the register's, the leader only ends a run without nodes.
        policy: The leader's policy.
        timers: The ``timers`` of this leader's last decision.
        now: Seconds on the leader's monotonic clock.
        stamp: New for each decision.
    """
    timers = _told(view.register, timers, now)
    if view.register is not None and view.register.closed is not None:
        if view.register.closed.by_hand:
            return Decision(timers=timers, why="the run was closed by hand")
        view, leaving = next_life(view)
        assert timers.told_since is not None
        due = timers.told_since + policy.leave_timeout
        if leaving and now < due:
            why = f"the run has ended, but not all of its nodes have left: {_names(leaving)}"
            return Decision(wake_at=due, timers=timers, why=why)
        timers = replace(timers, overstayed=timers.overstayed | {(r.node_id, r.seq) for r in leaving})
    register = view.register
    if register is not None:
        if _is_abandoned(register, view, rules):
            why = "all nodes of the job were gone or silent, and another job has taken the run id"
            return _close(replace(register, lost=register.world), "failed", why, timers, stamp)
        if register.rules != rules:
            return Decision(timers=timers, why="the run uses other settings")
    elif _outvoted(view.records, rules):
        return Decision(outvoted=True, timers=timers, why="most nodes use other settings")
    downgraded = _downgrade(view, stamp)
    if downgraded is not None:
        return Decision(register=downgraded, timers=timers, why="a node of an older version has come")
    if timers.overstayed:
        view = replace(view, records=tuple(r for r in view.records if (r.node_id, r.seq) not in timers.overstayed))
    loss = _loss(view)
    if loss is None:
        timers = replace(timers, hold=None)
    else:
        held = _hold(loss, view, view.seen_job or rules, timers, now, stamp)
        if held is not None:
            return held

    overstay_at = None if timers.told_since is None else timers.told_since + _time_to_leave(register, rules, policy)
    groups = group_nodes(view, overstayed=overstay_at is not None and now >= overstay_at)
    end = end_of_job(view, groups, policy)
    if end is not None and register is not None:
        if end.is_out_of_restarts and (saved := restart_without_bad_host(register, view, groups, policy)):
            timers = replace(timers, told_since=None)  # only now must the members leave
            return Decision(register=rewritten(saved, stamp.write_id), timers=timers, why=saved.reason)
        return _end(end, register, timers, now, stamp)
    completion = _complete(view, groups, rules, policy, replace(timers, ending_since=None), now, stamp)
    if completion.register is not None:
        return completion
    told = None if has_time_to_save(view, groups) else _tell(view, groups, rules, policy, stamp)
    if told is not None:
        return replace(completion, register=told, why=told.reason or "the round need not restart any more")
    wake_at = _earliest(completion.wake_at, overstay_at if groups.in_round else None)
    rest = _intervene(view, groups, policy, replace(completion, wake_at=wake_at), now, stamp)
    return rest if rest.register is not None else _list_finished(view, groups, rest, now, stamp)


def _time_to_leave(register: Register | None, rules: Rules, policy: Policy) -> float:
    """Before a job fails, the record of a dead member must have had time to expire: its loss would be the cause."""
    is_failing = register is not None and register.outlook is Outlook.FAILING
    return max(policy.leave_timeout, 2 * rules.ttl) if is_failing else policy.leave_timeout


def _is_abandoned(register: Register, view: View, rules: Rules) -> bool:
    """Whether the register's job has no node left, and this leader's job is another one (rule 10)."""
    if register.rules == rules:
        # Members may only be cut off: a stray node does not end their job. Older nodes would take the end for theirs.
        if not view.may_be_next_job or not all_have_ability(view.records, Ability.REPLACES_ABANDONED_JOB):
            return False
        here = [record for record in view.records if record.has_nnodes_of(rules)]
        if len(of_one_job(here, rules.min_nodes, None, ())) < rules.min_nodes:
            return False
    return not nodes_of_job(view, rules) and group_nodes(view, overstayed=False).are_all_absent_lost


def _downgrade(view: View, stamp: WriteStamp) -> Register | None:
    """Remove the fields that a live node cannot read; None if the register has none."""
    register = view.register
    if register is None or not view.records or register.for_minor(0) == register:
        return None
    readable = register.for_minor(common_minor(view.records))
    if readable == register:
        return None
    if register.notice is not None and not register.must_restart:  # without its notice, the round restarts at once
        readable = replace(readable, restart=True, planned=True)
    return rewritten(readable, stamp.write_id)


def _told(register: Register | None, timers: Timers, now: float) -> Timers:
    if register is None or not (register.must_restart or register.closed):
        return replace(timers, told_since=None, told_round="")
    must_stay = register.unfit is Unfit.MOST and register.closed is None
    if timers.told_since is None or timers.told_round != register.round_id or must_stay:
        return replace(timers, told_since=now, told_round=register.round_id)
    return timers


# --- rule 13: the store has lost data -----------------------------------------------------------------------


def _hold(cause: str, view: View, rules: Rules, timers: Timers, now: float, stamp: WriteStamp) -> Decision | None:
    """Decide nothing for two intervals after a loss, once per loss, so that nodes can write what they know."""
    rollcall = _rollcall(view, stamp)
    if timers.hold is None or timers.hold.cause != cause or rollcall is not None:
        # Start again with each roll call: the last one may have been lost together with the register.
        hold = Hold(cause=cause, until=now + HOLD_INTERVALS * rules.interval)
        timers = replace(timers, hold=hold)
        return Decision(register=rollcall, wake_at=hold.until, timers=timers, why=f"holding: {cause}")
    if now < timers.hold.until:
        return Decision(wake_at=timers.hold.until, timers=timers, why=f"holding: {cause}")
    return None


def _loss(view: View) -> str | None:
    register = view.register
    if register is None:
        if any(r.last_round > 0 or r.claim is not None for r in view.records):
            return "the register is empty, yet nodes have been in rounds"
        return "the register is empty, and may have had a job" if view.seen_job else None
    if register.round_id and view.members is None:
        return f"the members of round {register.round} ({register.round_id}) cannot be read"
    for record in view.records:
        claim = record.claim
        if claim is not None and claim.round >= register.round and claim.round_id != register.round_id:
            return f"a node claims round {claim.round} ({claim.round_id}), which the register does not know"
    return None


def _rollcall(view: View, stamp: WriteStamp) -> Register | None:
    register = view.register
    if register is None or view.members is not None or not register.round_id or register.rollcall:
        return None
    return rewritten(
        register, stamp.write_id, rollcall=True, reason="the list of members is lost: every member announces itself"
    )


# --- rules 3, 4, 5: a new round ------------------------------------------------------------------------------


def _complete(
    view: View, groups: NodeGroups, rules: Rules, policy: Policy, timers: Timers, now: float, stamp: WriteStamp
) -> Decision:
    """Form a round if it may form now; otherwise say what is missing."""
    here = [r for r in (*groups.back_at_barrier, *groups.newcomers) if r.has_nnodes_of(rules)]
    candidates = of_one_job(here, rules.min_nodes, view.register, view.members or ())
    count = len(choose(candidates, rules.max_nodes, policy.segment))
    if count < rules.min_nodes:
        why = f"{count} of at least {rules.min_nodes} nodes are at the barrier"
        if len(here) > len(candidates):
            why += f"; {len(here) - len(candidates)} more belong to another job"
        return Decision(timers=replace(timers, min_since=None), why=why)
    round_id = view.register.round_id if view.register is not None else ""
    if timers.min_since is None or timers.min_round != round_id:
        timers = replace(timers, min_since=now, min_round=round_id)
    if groups.in_round:
        return Decision(timers=timers, why=f"still in the round: {_names(groups.in_round)}")
    if not groups.are_all_absent_lost:
        why = f"silent members that are not yet known to be dead: {groups.absent - groups.lost}"
        return Decision(timers=timers, why=why)
    full = count + (policy.segment or 1) > rules.max_nodes
    regroup = policy.regroup if policy.regroup is not None else BURST if groups.lost > 1 else 0.0
    patience = min(regroup, policy.last_call) if groups.back_at_barrier or _has_survivors(view) else policy.last_call
    assert timers.min_since is not None
    due = timers.min_since + patience
    if not full and now < due:
        why = f"{count} of at most {rules.max_nodes} nodes are at the barrier; last call ends in {due - now:.1f} s"
        return Decision(wake_at=due, last_call_until=due, timers=timers, why=why)
    if _may_be_dead(view, groups, rules) and now < (expired_at := timers.min_since + rules.ttl + rules.interval):
        return Decision(wake_at=expired_at, timers=timers, why="the nodes with another command may be dead")
    retry_at = timers.min_since + retry_pause(groups.back_at_barrier)
    if now < retry_at and not groups.lost:
        return Decision(wake_at=retry_at, timers=timers, why=unreachable(groups.back_at_barrier))
    return _form(view, groups, candidates, rules, policy, timers, now, stamp)


def _may_be_dead(view: View, groups: NodeGroups, rules: Rules) -> bool:
    """Whether the next job would share a round with records that a killed job may have left at the barrier."""
    if not view.may_be_next_job or view.register is None:
        return False
    return bool(nodes_of_job(view, rules) if view.register.command else groups.back_at_barrier)


def _has_survivors(view: View) -> bool:
    """Whether the list of members is lost, and a node says that it has left that round."""
    if view.members is not None or view.register is None:
        return False
    return any(0 < view.register.round <= r.last_round for r in view.records)


def _form(
    view: View,
    groups: NodeGroups,
    candidates: Sequence[Record],
    rules: Rules,
    policy: Policy,
    timers: Timers,
    now: float,
    stamp: WriteStamp,
) -> Decision:
    last = max((r.last_round for r in view.records), default=0)
    register = view.register
    if register is None:
        ended = next((r.after for r in candidates if r.after), "")
        register = Register(life=stamp.life, revision=0, write_id="", rules=rules, after=ended)
    else:
        register = settle_round(register, view, candidates, policy)
    if register.ledger is not None and register.ledger.gave_up:
        return _close(register, "failed", futility(register.ledger), timers, stamp)
    if view.register and (paused := _pause(view.register, pause_before(register, view), timers, now, stamp)):
        return paused
    if newly_drained := register.drained.keys() - (view.register or register).drained.keys():
        candidates = [r for r in candidates if newly_drained.isdisjoint((r.node_id, r.addr))]
    chosen = choose(candidates, rules.max_nodes, policy.segment)
    member_ids = place(policy.placement, chosen, view.members or {})
    number = 1 + max(last, register.round)
    reason = f"round {number} with {len(member_ids)} {'member' if len(member_ids) == 1 else 'members'}"
    if register.restart and register.trouble is not Restart.STALL:  # a stall has an event of its own
        reason += f"; {register.reason}"
    if no_connection := unreachable(groups.back_at_barrier):
        reason += f"; in the last one: {no_connection}"
    if groups.overstayers:
        reason += f"; overstayed in the last one: {_names(groups.overstayers)}"
    formed = Register(
        life=register.life,
        revision=register.revision + 1,
        write_id=stamp.write_id,
        rules=rules,
        after=register.after,
        round=number,
        round_id=make_round_id(stamp.round_id, _facts(chosen, groups, register)),
        world=len(member_ids),
        drained=register.drained,
        ledger=register.ledger,
        job=chosen[0].job if chosen[0].job and all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS) else "",
        origin=_origin(register, chosen, view) if all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS) else "",
        reason=reason,
        trouble=Restart.UNREACHABLE if no_connection or register.trouble is Restart.UNREACHABLE else None,
    )
    overstayed = timers.overstayed | {(r.node_id, r.seq) for r in groups.overstayers}
    return Decision(register=formed, member_ids=member_ids, timers=replace(timers, overstayed=overstayed), why=reason)


def _pause(register: Register, seconds: int, timers: Timers, now: float, stamp: WriteStamp) -> Decision | None:
    """Let the next round wait, and tell the nodes. None if there is no pause, or if it is over."""
    pause = timers.pause
    if pause is None or pause.cause != register.round_id:
        pause = Hold(cause=register.round_id, until=now + seconds)
    if not seconds or now >= pause.until:
        return None
    is_untold = register.must_restart and not register.pause  # the cause of the restart is written first
    told = rewritten(register, stamp.write_id, pause=seconds) if is_untold else None
    why = f"rounds fail without progress, so the next one waits {seconds:g} s"
    return Decision(register=told, wake_at=pause.until, timers=replace(timers, pause=pause), why=why)


def _origin(last: Register, chosen: Sequence[Record], view: View) -> str:
    """A job stays the same while one of its members is left (rule 20)."""
    goes_on = last.origin and any(record.node_id in (view.members or ()) for record in chosen)
    return last.origin if goes_on else common_origin(chosen)


def _facts(chosen: Sequence[Record], groups: NodeGroups, last: Register) -> RoundFacts:
    command = chosen[0].command
    return RoundFacts(
        first_command=command,
        has_one_command=bool(command) and all(r.attrs.get(COMMAND_ATTRIBUTE) == command for r in chosen),
        follows_loss=groups.lost > 0 or last.notice is not None,
        fails_at_loss=all(ONCE_ATTRIBUTE in r.attrs for r in chosen),
        uses_tls=all(r.tls for r in chosen),
    )


def _outvoted(records: Sequence[Record], rules: Rules) -> bool:
    """Whether most nodes have other rules. If there are equally many, the first node to arrive decides."""
    return bool(records) and most_common_nnodes(records) != (rules.min_nodes, rules.max_nodes)


# --- rule 15: the end of a job -------------------------------------------------------------------------------


def _end(end: End, register: Register, timers: Timers, now: float, stamp: WriteStamp) -> Decision:
    """Close the run, when the time for that has come."""
    since = now if timers.ending_since is None else timers.ending_since
    if now < (due := since + end.delay):
        return Decision(wake_at=due, timers=replace(timers, ending_since=since), why=end.reason)
    return _close(register, end.outcome, end.reason, timers, stamp)


def _list_finished(view: View, groups: NodeGroups, rest: Decision, now: float, stamp: WriteStamp) -> Decision:
    """List the members that have finished, so that they may leave while others work. Otherwise return ``rest``."""
    register, members, since = view.register, view.members or {}, rest.timers.unlisted_since
    finished = listed = register.finished_ranks if register is not None else frozenset()
    if groups.done and all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):
        names = view.finished_and_left.union(r.node_id for r in (*groups.in_round, *groups.done_for_good) if r.done)
        ranks = [members.get(name, LISTED_RANKS) for name in names]
        finished = listed.union(rank for rank in ranks if rank < LISTED_RANKS)
    if register is None or len(finished) == len(listed):
        return rest if since is None else replace(rest, timers=replace(rest.timers, unlisted_since=None))
    since = now if since is None else since
    timers, due = replace(rest.timers, unlisted_since=since), since + LIST_DELAY * max(1, register.world / 1000)
    is_urgent = any(members[name] not in listed for name in view.finished_and_left)  # only this leader knows of them
    if now < due and not is_urgent:
        return replace(rest, wake_at=_earliest(rest.wake_at, due), timers=timers)
    why = f"members that have finished: {groups.done}"
    return replace(
        rest, register=rewritten(register.with_finished_ranks(finished), stamp.write_id), timers=timers, why=why
    )


def _close(register: Register, outcome: str, why: str, timers: Timers, stamp: WriteStamp) -> Decision:
    closed = Closed(by=stamp.by, outcome=outcome, reason=why, at=stamp.at)
    return Decision(register=closing(register, stamp.write_id, closed), timers=timers, why=why)


# --- rules 7, 8: must the current round restart? ---------------------------------------------------------------


def _tell(view: View, groups: NodeGroups, rules: Rules, policy: Policy, stamp: WriteStamp) -> Register | None:
    """Write ``waiting`` and ``lost`` when they change between zero and not zero, or when the members need more news."""
    register = view.register
    if register is None or not register.round_id:
        return None
    waiting, lost = _waiting(register, groups, rules, policy), losses_to_tell(view, groups, rules, policy)
    outlook = outlook_of(view, groups, policy) if waiting or lost or register.restart else Outlook.READY
    same = bool(waiting) == bool(register.waiting) and bool(lost) == bool(register.lost)
    same = same and (lost == register.world) == (register.lost == register.world)  # it tells newcomers (rule 10)
    if groups.in_round:
        holds_the_done = register.planned and bool(groups.done) and groups.has_dropouts  # they stay while it is planned
        same = same and outlook is register.outlook and not holds_the_done
    all_have_left = not view.records and groups.lost == register.world  # the next leader need not wait for them
    if all_have_left:
        same, lost = register.lost == register.world, register.world
    if same:
        return None
    reason, trouble = (register.reason, register.trouble) if register.restart else _why(view, groups, waiting, lost)
    is_for_newcomers = waiting and not (register.must_restart or groups.has_dropouts)
    if is_for_newcomers and (notice := planned_notice(view, reason, admits=True)):
        return rewritten(register, stamp.write_id, notice=notice, reason=reason)
    return rewritten(
        register,
        stamp.write_id,
        waiting=waiting,
        lost=lost,
        planned=(bool(waiting) or register.restart) and not (groups.has_dropouts or groups.done),
        outlook=outlook,
        reason=reason,
        trouble=trouble,
    )


def _waiting(register: Register, groups: NodeGroups, rules: Rules, policy: Policy) -> int:
    newcomers = [r for r in groups.newcomers if r.has_nnodes_of(rules)]
    if newcomers and not groups.has_dropouts:
        # The round ends soon after a notice, or once a member is done; and one that is cut off cannot join the next.
        # After an outage, only a member that is back can say whether the workers need a notice.
        awaits_members = groups.absent and not (groups.in_round or register.waiting)
        must_go_on = register.notice is not None or groups.done or groups.cut_off or awaits_members
        newcomers = [] if must_go_on else [r for r in newcomers if r.steady and may_join(r, register)]
    if groups.failed:  # they are on their way to the barrier
        return len(groups.failed) + len(groups.back_at_barrier) + len(newcomers)
    if policy.segment and not groups.back_at_barrier:
        grown = choose([*groups.in_round, *newcomers], rules.max_nodes, policy.segment)
        if len(grown) <= len(groups.in_round):
            return 0  # they complete no domain that there is room for
    waiting = len(groups.back_at_barrier) + len(newcomers)
    in_round = len(groups.in_round)
    # A member that has left always counts, because fewer than the maximum are then inside.
    return waiting if min(rules.max_nodes, in_round + waiting) > in_round else 0


def _why(view: View, groups: NodeGroups, waiting: int, lost: int) -> tuple[str, Restart | None]:
    """The reason for a restart, and its kind if that is not evident from ``waiting`` and ``lost``."""
    parts, trouble = [describe_loss(view, groups)] if lost else [], None
    if no_connection := unreachable(groups.back_at_barrier):
        parts.append(no_connection)
        trouble = Restart.UNREACHABLE
    elif not lost and view.register and (cause := failure_cause(view.live_members, view.register.round)):
        parts.append(cause.reason)
        trouble = Restart.FAILURE
    elif waiting:
        by_key = {"left the round": () if lost else groups.back_at_barrier, "waiting to join": groups.newcomers}
        parts += [f"{what}: {some([r.addr for r in records], 4)}" for what, records in by_key.items() if records]
    return "; ".join(parts), trouble


# --- rules 17, 19, 21: bad nodes and notices -----------------------------------------------------------------


def _intervene(
    view: View, groups: NodeGroups, policy: Policy, rest: Decision, now: float, stamp: WriteStamp
) -> Decision:
    """Write what the reports of the members ask for, when its time has come. Otherwise return ``rest``."""
    wanted, pending = judge_unfit(view, groups) or intervention(view, groups, policy), rest.timers.pending
    if wanted is None:
        return rest if pending is None else replace(rest, timers=replace(rest.timers, pending=None))
    timers = rest.timers
    if wanted.delay:
        cause, due = f"{wanted.about} in {wanted.register.round_id}", now + wanted.delay
        if pending is not None and pending.cause == cause:
            due = min(due, pending.until)
        timers = replace(timers, pending=Hold(cause=cause, until=due))
        if now < due:
            return replace(rest, wake_at=_earliest(rest.wake_at, due), timers=timers)
    return Decision(register=rewritten(wanted.register, stamp.write_id), timers=timers, why=wanted.register.reason)


# --- small pieces --------------------------------------------------------------------------------------------


def _names(records: Sequence[Record]) -> str:
    return some([r.who for r in records], 4)


def _earliest(*times: float | None) -> float | None:
    return min((t for t in times if t is not None), default=None)
