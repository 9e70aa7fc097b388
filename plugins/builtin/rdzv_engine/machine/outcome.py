"""How a job ends, and what follows a round that cannot go on (rule 15).

A round succeeds or restarts as a whole. Success needs a report from every member, and a failure needs evidence too:
while a member may be lost, the workers that have failed may only be its victims.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from rdzv_engine.machine.causes import failure_cause
from rdzv_engine.machine.jobs import of_one_job
from rdzv_engine.machine.placement import choose
from rdzv_engine.machine.record import Record, common_minor
from rdzv_engine.machine.register import Outlook, Register, Restart
from rdzv_engine.machine.rules import Policy, Rules
from rdzv_engine.machine.standing import Standing, View


@dataclass(frozen=True, slots=True, kw_only=True)
class End:
    """The run is to be closed."""

    outcome: str
    reason: str
    delay: float = 0.0
    """Seconds for which the leader must have wanted it."""
    is_out_of_restarts: bool = False


def end_of_job(view: View, standing: Standing, policy: Policy) -> End | None:
    """Return how the job ends; None while it can go on."""
    register = view.register
    if register is None or not register.round_id:
        return None
    if standing.done >= max(1, register.world):
        return End(outcome="success", reason=_count_done(register, standing))
    if not standing.settled:
        return None
    return (
        _out_of_restarts(register, view, standing)
        or _without_replacement(register, view, standing, policy)
        or _unfinished_for_good(register, view, standing, policy)
    )


def outlook_of(view: View, standing: Standing, policy: Policy) -> Outlook:
    """Tell the members of a round that must end whether a next one waits for them."""
    register = view.register
    if register is None or not standing.inside or common_minor(view.records) < 1:
        return Outlook.READY
    if _is_failing(register, standing):
        return Outlook.FAILING
    return Outlook.SHORT if _is_short(view, register.rules, standing, policy) else Outlook.READY


def losses_to_tell(view: View, standing: Standing, rules: Rules, policy: Policy) -> int:
    """Return the lost members of which the others are to know (rule 8)."""
    if policy.restart_on_node_loss == "always" or _have_no_restart(standing):
        return standing.lost
    if policy.restart_on_node_loss == "never" or not standing.lost:
        return 0
    return 0 if _is_short(view, rules, standing, policy) else standing.lost


def describe_loss(view: View, standing: Standing) -> str:
    """Name the lost members; count them if their list cannot be read."""
    return f"members lost: {standing.lost}" if view.members is None else view.describe_loss()


def _out_of_restarts(register: Register, view: View, standing: Standing) -> End | None:
    """A member has failed with no restart left, and all have said how their workers ended."""
    if not _is_failing(register, standing):
        return None
    if not all(record.done or record.report_on(register.round).stopped for record in standing.inside):
        return None
    cause = failure_cause(view.live_members or standing.failed, register.round)
    assert cause is not None
    return End(outcome="failed", reason=f"{cause.reason}; no restart was left", is_out_of_restarts=True)


def _without_replacement(register: Register, view: View, standing: Standing, policy: Policy) -> End | None:
    """A member has vanished from a job that has a fixed size, no restarts and no spare."""
    if not (standing.lost and register.fails_at_loss and view.live_members):
        return None
    was_planned = register.excused or register.notice is not None or register.restart_kind is Restart.REQUEST
    if was_planned or all(register.drain_reason(name, view.hosts.get(name, "")) for name in view.gone):
        return None
    # A silent member may still come back while the others run.
    is_certain = policy.restart_on_node_loss == "always" and view.withdrawn.issuperset(view.gone)
    if (standing.inside and not is_certain) or not _is_short(view, register.rules, standing, policy):
        return None
    cause = "a node was stopped with Ctrl-C" if view.is_interrupted else view.describe_loss()
    reason = f"{cause}; with --max-restarts=0, a job of fixed size waits for no replacement"
    return End(outcome="failed", reason=reason, delay=_doubt(register.rules, standing))


def _unfinished_for_good(register: Register, view: View, standing: Standing, policy: Policy) -> End | None:
    """Members are done and will not restart, and the others cannot finish the job without them."""
    rules = register.rules
    delay = _doubt(rules, standing)
    if standing.inside:
        goes_on_without = standing.lost and not register.disturbed and not losses_to_tell(view, standing, rules, policy)
        if not goes_on_without or standing.done + standing.lost < register.world:
            return None
    else:
        is_alone = not (standing.returned or standing.newcomers) and any(r.is_retired for r in view.records)
        if not (standing.retired or is_alone) or not _is_short(view, rules, standing, policy):
            return None
        delay = policy.last_call if standing.returned else delay
    if standing.lost:
        cause = describe_loss(view, standing)
    else:
        failure = failure_cause(view.live_members, register.round)
        cause = failure.reason if failure else "too few nodes can restart"
    return End(outcome="failed", reason=f"{cause}; {_count_done(register, standing)}", delay=delay)


def _doubt(rules: Rules, standing: Standing) -> float:
    """Seconds until the records of dead members have expired: if new nodes are here, the job may have begun again."""
    return rules.ttl + rules.interval if standing.newcomers else 0.0


def _is_failing(register: Register, standing: Standing) -> bool:
    """A member has no restart left for its failure, and nothing else explains that failure."""
    is_explained = standing.lost or register.notice or register.restart_kind not in (None, Restart.FAILURE)
    return _have_no_restart(standing) and not is_explained


def _have_no_restart(standing: Standing) -> bool:
    return any(record.report.final for record in standing.failed)


def _is_short(view: View, rules: Rules, standing: Standing, policy: Policy) -> bool:
    """Too few nodes are here for a round, also when all members have left this one."""
    here: Iterable[Record] = (*standing.inside, *standing.returned, *standing.newcomers)
    nodes = [record for record in here if record.plays_by(rules) and not record.is_retired]
    nodes = of_one_job(nodes, rules.min_nodes, view.register, view.members or ())
    return len(choose(nodes, rules.max_nodes, policy.segment)) < rules.min_nodes


def _count_done(register: Register, standing: Standing) -> str:
    return f"{standing.done} of {register.world} members of round {register.round} have finished"
