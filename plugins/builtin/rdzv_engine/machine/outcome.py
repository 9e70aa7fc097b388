"""How a job ends, and what follows a round that cannot go on (rule 15).

A round succeeds or restarts as a whole. Success needs a report from every member, and a failure needs evidence too:
while a member may be lost, the workers that have failed may only be its victims.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from rdzv_engine.machine.abilities import Ability
from rdzv_engine.machine.causes import failure_cause
from rdzv_engine.machine.jobs import of_one_job
from rdzv_engine.machine.placement import choose
from rdzv_engine.machine.record import Record, all_have_ability
from rdzv_engine.machine.register import Outlook, Register, Restart
from rdzv_engine.machine.rules import Policy, Rules
from rdzv_engine.machine.view import NodeGroups, View


@dataclass(frozen=True, slots=True, kw_only=True)
class End:
    """The run is to be closed."""

    outcome: str
    reason: str
    delay: float = 0.0
    """Seconds for which the leader must have wanted it."""
    is_out_of_restarts: bool = False


def end_of_job(view: View, groups: NodeGroups, policy: Policy) -> End | None:
    """Return how the job ends; None while it can go on."""
    register = view.register
    if register is None or not register.round_id:
        return None
    if groups.done >= max(1, register.world):
        return End(outcome="success", reason=_count_done(register, groups))
    if not groups.are_all_absent_lost:
        return None
    return (
        _out_of_restarts(register, view, groups)
        or _without_replacement(register, view, groups, policy)
        or _unfinished_for_good(register, view, groups, policy)
    )


def outlook_of(view: View, groups: NodeGroups, policy: Policy) -> Outlook:
    """Tell the members of a round that must end whether a next one waits for them."""
    register = view.register
    if register is None or not groups.in_round or not all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):
        return Outlook.READY
    if _is_failing(register, groups):
        return Outlook.FAILING
    return Outlook.SHORT if _is_short(view, register.rules, groups, policy) else Outlook.READY


def losses_to_tell(view: View, groups: NodeGroups, rules: Rules, policy: Policy) -> int:
    """Return the lost members of which the others are to know (rule 8)."""
    if policy.restart_on_node_loss == "always" or _have_no_restart(groups):
        return groups.lost
    if policy.restart_on_node_loss == "never" or not groups.lost:
        return 0
    return 0 if _is_short(view, rules, groups, policy) else groups.lost


def describe_loss(view: View, groups: NodeGroups) -> str:
    """Name the lost members; count them if their list cannot be read."""
    return f"members lost: {groups.lost}" if view.members is None else view.describe_loss()


def _out_of_restarts(register: Register, view: View, groups: NodeGroups) -> End | None:
    """A member has failed with no restart left, and all have said how their workers ended."""
    if not _is_failing(register, groups):
        return None
    if not all(record.done or record.report_on(register.round).stopped for record in groups.in_round):
        return None
    cause = failure_cause(view.live_members or groups.failed, register.round)
    assert cause is not None
    return End(outcome="failed", reason=f"{cause.reason}; no restart was left", is_out_of_restarts=True)


def _without_replacement(register: Register, view: View, groups: NodeGroups, policy: Policy) -> End | None:
    """A member has vanished from a job that has a fixed size, no restarts and no spare."""
    if not (groups.lost and register.fails_at_loss and view.live_members):
        return None
    was_planned = register.excused or register.notice is not None or register.restart_kind is Restart.REQUEST
    if was_planned or all(register.drain_reason(name, view.hosts.get(name, "")) for name in view.gone):
        return None
    # A silent member may still come back while the others run.
    is_certain = policy.restart_on_node_loss == "always" and view.withdrawn.issuperset(view.gone)
    if (groups.in_round and not is_certain) or not _is_short(view, register.rules, groups, policy):
        return None
    cause = "a node was stopped with Ctrl-C" if view.is_interrupted else view.describe_loss()
    reason = f"{cause}; with --max-restarts=0, a job of fixed size waits for no replacement"
    return End(outcome="failed", reason=reason, delay=_doubt(register.rules, groups))


def _unfinished_for_good(register: Register, view: View, groups: NodeGroups, policy: Policy) -> End | None:
    """Members are done and will not restart, and the others cannot finish the job without them."""
    rules = register.rules
    delay = _doubt(rules, groups)
    if groups.in_round:
        goes_on_without = groups.lost and not register.must_restart and not losses_to_tell(view, groups, rules, policy)
        if not goes_on_without or groups.done + groups.lost < register.world:
            return None
    else:
        is_alone = not (groups.back_at_barrier or groups.newcomers) and any(r.is_done_for_good for r in view.records)
        if not (groups.done_for_good or is_alone) or not _is_short(view, rules, groups, policy):
            return None
        delay = policy.last_call if groups.back_at_barrier else delay
    if groups.lost:
        cause = describe_loss(view, groups)
    else:
        failure = failure_cause(view.live_members, register.round)
        cause = failure.reason if failure else "too few nodes can restart"
    return End(outcome="failed", reason=f"{cause}; {_count_done(register, groups)}", delay=delay)


def _doubt(rules: Rules, groups: NodeGroups) -> float:
    """Seconds until the records of dead members have expired: if new nodes are here, the job may have begun again."""
    return rules.ttl + rules.interval if groups.newcomers else 0.0


def _is_failing(register: Register, groups: NodeGroups) -> bool:
    """A member has no restart left for its failure, and nothing else explains that failure."""
    is_explained = groups.lost or register.notice or register.restart_kind not in (None, Restart.FAILURE)
    return _have_no_restart(groups) and not is_explained


def _have_no_restart(groups: NodeGroups) -> bool:
    return any(record.report.final for record in groups.failed)


def _is_short(view: View, rules: Rules, groups: NodeGroups, policy: Policy) -> bool:
    """Too few nodes are here for a round, also when all members have left this one."""
    here: Iterable[Record] = (*groups.in_round, *groups.back_at_barrier, *groups.newcomers)
    nodes = [record for record in here if record.has_nnodes_of(rules) and not record.is_done_for_good]
    nodes = of_one_job(nodes, rules.min_nodes, view.register, view.members or ())
    return len(choose(nodes, rules.max_nodes, policy.segment)) < rules.min_nodes


def _count_done(register: Register, groups: NodeGroups) -> str:
    return f"{groups.done} of {register.world} members of round {register.round} have finished"
