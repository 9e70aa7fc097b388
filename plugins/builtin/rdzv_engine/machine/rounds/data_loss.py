"""What a leader does when the store has lost data: it holds its decisions back for a while (rule 13).

The list of a round's members is stored apart from the register. If a node must write its record again during a round,
it adds a claim. So the leader asks all members to do that.
"""

from __future__ import annotations

from dataclasses import replace

from rdzv_engine.machine.state.decision import Decision, TimedWait, Timers, WriteStamp
from rdzv_engine.machine.state.register import Register, next_revision
from rdzv_engine.machine.state.rules import Rules
from rdzv_engine.machine.state.view import View

HOLD_INTERVALS = 2.0
"""Keep-alive intervals that a leader waits after a loss of data, so that nodes can write what they know."""


def find_data_loss(view: View) -> str | None:
    """Say what shows that the store has lost data; None if nothing does."""
    register = view.register
    if register is None:
        has_any_left_a_round = any(record.last_left_round > 0 for record in view.records)
        if has_any_left_a_round or any(record.claim is not None for record in view.records):
            return "the register is empty, yet nodes have been in rounds"
        if view.presumed_job_rules:  # the leader has seen an unended job here, or may have missed one in an outage
            return "the register is empty, and may have had a job"
        return None

    # A round has formed, but the list of its members is missing.
    if register.round_id and view.rank_by_member is None:
        return f"the members of round {register.round} ({register.round_id}) cannot be read"

    for record in view.records:
        claim = record.claim
        if claim is None or claim.round < register.round:  # a claim of an older round only shows a node that is late
            continue
        if claim.round_id != register.round_id:
            return f"a node claims round {claim.round} ({claim.round_id}), which the register does not know"
    return None


def hold_after_data_loss(
    cause: str, view: View, rules: Rules, timers: Timers, now: float, stamp: WriteStamp
) -> Decision | None:
    """Wait for the nodes to write again what the store has lost. Return None when the wait is over.

    If the list of members is lost, ask each for its *claim*, which names the round that it is in. The wait is limited,
    because perhaps no node knows what was lost. ``cause`` comes from :func:`find_data_loss`.
    """
    why = f"holding: {cause}"
    claim_request = _ask_for_claims(view, stamp)

    # Each loss starts one wait. A new request for claims starts one too, even for the same cause: the store may have
    # lost the previous request, and the members need time to answer this one.
    is_new_loss = timers.data_loss_wait is None or timers.data_loss_wait.cause != cause
    if is_new_loss or claim_request is not None:
        # The awaited nodes may belong to a job with another keep-alive interval.
        awaited_rules = view.presumed_job_rules or rules
        wait = TimedWait(cause=cause, until=now + HOLD_INTERVALS * awaited_rules.keep_alive_interval)
        return Decision(
            register=claim_request, wake_at=wait.until, timers=replace(timers, data_loss_wait=wait), why=why
        )

    assert timers.data_loss_wait is not None  # or the loss would be new
    if now < timers.data_loss_wait.until:
        return Decision(wake_at=timers.data_loss_wait.until, timers=timers, why=why)
    return None


def _ask_for_claims(view: View, stamp: WriteStamp) -> Register | None:
    """If the list of members is lost, return a register that asks each member to say which round it is in.

    Return None if the list is not lost, or the register asks already.
    """
    register = view.register
    if register is None or not register.round_id:
        return None
    if view.rank_by_member is not None or register.asks_for_claims:
        return None

    reason = "the list of members is lost: every member announces itself"
    return next_revision(register, stamp.write_id, asks_for_claims=True, reason=reason)
