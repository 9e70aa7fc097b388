"""The events that each node draws from the register, each once: hosts that stay out, and why a round restarts.

The *register* is the one value of a run that all nodes share. It holds the leader's latest decision. A *notice* is the
warning that workers get before a planned restart or a preemption, so that they can save.
"""

from __future__ import annotations

from rdzv_core.events import HostKeptOut, RoundDisturbed
from rdzv_engine.machine.register import Register, Restart
from rdzv_engine.machine.report import Report
from rdzv_engine.node.reporter import Reporter


class MemberEvents:
    """Remembers what this node has reported."""

    def __init__(self, reporter: Reporter) -> None:
        self._reporter = reporter
        self._drained: frozenset[str] = frozenset()
        self._round_without_logged_loss = ""
        """The id of the last round that this node has entered, until it has logged a lost member of it."""

    def entered(self, round_id: str) -> None:
        """This node has become a member of a round."""
        self._round_without_logged_loss = round_id

    def emit_drained_hosts(self, register: Register, own_addr: str) -> None:
        """Name the other hosts that must stay out from now on."""
        for name, exclusion in register.drained.items():
            is_new = name not in self._drained
            is_own = name in (self._reporter.node_id, own_addr)  # that has an event of its own
            if is_new and not is_own and register.closed is None:
                self._reporter.emit(HostKeptOut, round=register.round, host=name, reason=exclusion.reason)
        self._drained = frozenset(register.drained)

    def emit_restart(self, register: Register | None, report: Report, *, is_news: bool) -> None:
        """Log why the round restarts, if that ``is_news`` or a member is newly lost."""
        if register is None:
            return

        # Workers often fail before the loss of their peer is known. The log must name the lost host all the same.
        restarts_for_loss = bool(register.lost) and not register.restart
        is_new_loss = restarts_for_loss and register.round_id == self._round_without_logged_loss
        if is_new_loss:
            self._round_without_logged_loss = ""
        if not is_news and not is_new_loss:
            return

        kind = register.restart_kind
        if kind is Restart.REQUEST and register.notice is not None and register.notice.admits:
            kind = Restart.ADMISSION  # the leader ends each notice with a request, also one for a new node

        has_reported_stall = kind is Restart.STALL and report.round == register.round
        self._reporter.emit(
            RoundDisturbed,
            round=register.round,
            reason=register.reason,
            outlook=register.outlook.value,
            cause=kind.name.lower() if kind else "",
            standstill=report.still_seconds if has_reported_stall else 0.0,
        )
