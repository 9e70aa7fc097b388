"""Must the current round restart, because nodes are waiting or members are lost? (Rules 7 and 8.)

The *register* is the one value of a run that all nodes share. Members restart when its ``waiting`` or ``lost`` is above
0, and its *outlook* tells them whether a next round is ready. A node is *at the barrier* when it is ready for the next
round, and *waiting* if the round must restart for it. A *notice* is the warning that workers get before a planned
restart or a preemption, so that they can save.
"""

from __future__ import annotations

from collections.abc import Sequence

from rdzv_core.text import some
from rdzv_engine.machine.causes import failure_cause
from rdzv_engine.machine.decision import WriteStamp
from rdzv_engine.machine.jobs import may_join
from rdzv_engine.machine.outcome import count_losses_to_announce, describe_loss, outlook_of
from rdzv_engine.machine.placement import choose
from rdzv_engine.machine.reach import describe_unreachable
from rdzv_engine.machine.record import Record
from rdzv_engine.machine.register import NAMED_IN_REASON, Outlook, Register, Restart, rewritten
from rdzv_engine.machine.rules import Policy, Rules
from rdzv_engine.machine.verdicts import planned_notice
from rdzv_engine.machine.view import NodeGroups, View


def update_restart(view: View, groups: NodeGroups, rules: Rules, policy: Policy, stamp: WriteStamp) -> Register | None:
    """Return the register that tells the members to restart, or takes that back. None if they know enough."""
    register = view.register
    if register is None or not register.round_id:
        return None

    waiting = _count_waiting(register, groups, rules, policy)
    lost = count_losses_to_announce(view, groups, rules, policy)
    must_restart = waiting > 0 or lost > 0 or register.restart
    outlook = outlook_of(view, groups, policy) if must_restart else Outlook.READY

    # If all have left, write that whatever the policy says about losses. The next leader need not wait for them.
    if not view.records and groups.lost == register.world:
        lost = register.world
        if register.lost == lost:
            return None
    elif not _is_worth_a_write(register, groups, waiting, lost, outlook):
        return None

    if register.restart:  # a restart that was asked for keeps its reason
        reason = register.reason
        trouble = register.trouble
    else:
        reason, trouble = _explain_restart(view, groups, waiting, lost)

    # No fault forces a restart for new nodes, so workers that would save get a notice first (rule 19).
    is_only_for_newcomers = waiting > 0 and not register.must_restart and not groups.has_dropouts
    if is_only_for_newcomers:
        notice = planned_notice(view, reason, admits=True)
        if notice is not None:
            return rewritten(register, stamp.write_id, notice=notice, reason=reason)

    # In a planned restart, members stop their workers together: a worker whose peer has gone would fail.
    are_all_at_work = not groups.has_dropouts and not groups.done
    is_planned = are_all_at_work and (waiting > 0 or register.restart)
    return rewritten(
        register,
        stamp.write_id,
        waiting=waiting,
        lost=lost,
        planned=is_planned,
        outlook=outlook,
        reason=reason,
        trouble=trouble,
    )


def _is_worth_a_write(register: Register, groups: NodeGroups, waiting: int, lost: int, outlook: Outlook) -> bool:
    """Whether these values would make a node act differently than those in the register. A write wakes all nodes."""
    # The exact numbers do not matter, so a hundred new nodes cost one write.
    if bool(waiting) != bool(register.waiting) or bool(lost) != bool(register.lost):
        return True

    # New nodes learn from this that the old job has no member left (rule 10).
    are_all_lost = lost == register.world
    were_all_lost = register.lost == register.world
    if are_all_lost != were_all_lost:
        return True

    # The rest matters only to members that still have to stop their workers.
    if not groups.in_round:
        return False
    if outlook is not register.outlook:
        return True

    # Members that are done stay while the restart is planned. Once another has dropped out, they must follow it.
    return register.planned and groups.done > 0 and groups.has_dropouts


def _count_waiting(register: Register, groups: NodeGroups, rules: Rules, policy: Policy) -> int:
    """Return for how many nodes the round must restart."""
    newcomers = _newcomers_that_count(register, groups, rules)
    waiting = len(groups.back_at_barrier) + len(newcomers)
    in_round = len(groups.in_round)

    if groups.failed:  # they are on their way to the barrier
        return waiting + len(groups.failed)

    # With segments, new nodes are of use only if they complete a domain that there is room for (rule 5).
    if policy.segment and not groups.back_at_barrier:
        next_members = choose([*groups.in_round, *newcomers], rules.max_nodes, policy.segment)
        if len(next_members) <= in_round:
            return 0

    # Compare with the members that are still in the round, and not with its size. So one that has left always counts.
    would_grow = min(rules.max_nodes, in_round + waiting) > in_round
    return waiting if would_grow else 0


def _newcomers_that_count(register: Register, groups: NodeGroups, rules: Rules) -> list[Record]:
    """Return the new nodes for which the round would restart, if it has room."""
    newcomers = [record for record in groups.newcomers if record.has_nnodes_of(rules)]
    if not newcomers or groups.has_dropouts:  # a round that is incomplete anyway takes them at once
        return newcomers
    if _must_go_on(register, groups):
        return []

    # A node is steady after scale_up_delay: a pod that crashes again and again must not restart the job each time.
    return [record for record in newcomers if record.steady and may_join(record, register)]


def _must_go_on(register: Register, groups: NodeGroups) -> bool:
    """Whether no new node may restart this round at present."""
    # The round ends soon after a notice, or once a member is done.
    if register.notice is not None or groups.done:
        return True

    # A member that is cut off from the store cannot join the next round.
    if groups.cut_off:
        return True

    # After an outage, only a member that is back can say whether the workers need a notice.
    is_no_member_back = groups.absent > 0 and not groups.in_round
    return is_no_member_back and not register.waiting


def _explain_restart(view: View, groups: NodeGroups, waiting: int, lost: int) -> tuple[str, Restart | None]:
    """Return the reason for a restart, and its kind if that is not evident from ``waiting`` and ``lost``."""
    parts = [describe_loss(view, groups)] if lost else []

    if no_connection := describe_unreachable(groups.back_at_barrier):
        parts.append(no_connection)
        return "; ".join(parts), Restart.UNREACHABLE

    # After a loss, the workers that fail and the members that leave may only be its victims. They are not named.
    if not lost:
        cause = failure_cause(view.live_members, view.round)
        if cause is not None:
            return cause.reason, Restart.FAILURE
        if waiting and groups.back_at_barrier:
            parts.append(f"left the round: {_name_hosts(groups.back_at_barrier)}")

    if waiting and groups.newcomers:
        parts.append(f"waiting to join: {_name_hosts(groups.newcomers)}")
    return "; ".join(parts), None


def _name_hosts(records: Sequence[Record]) -> str:
    return some([record.addr for record in records], NAMED_IN_REASON)
