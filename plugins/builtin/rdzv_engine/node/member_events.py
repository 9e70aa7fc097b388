"""The events that each node draws from the register, each once: hosts that stay out, and why a round restarts."""

from __future__ import annotations

from rdzv_core.events import (
    HostKeptOut,
    RoundDisturbed,
)
from rdzv_engine.machine.register import Register, Restart
from rdzv_engine.machine.report import Report
from rdzv_engine.node.reporter import Reporter


class MemberEvents:
    """Remembers what this node has told."""

    def __init__(self, reporter: Reporter) -> None:
        self._reporter = reporter
        self._drained: frozenset[str] = frozenset()
        self._loss_untold = ""
        """The last round that this node has entered, until it has logged a lost member of it."""

    def entered(self, round_id: str) -> None:
        """This node has returned from a round."""
        self._loss_untold = round_id

    def tell_drained(self, register: Register, own_addr: str) -> None:
        """Name the other hosts that must stay out from now on."""
        for name, exclusion in register.drained.items():
            is_own = name in (self._reporter.node_id, own_addr)
            if name not in self._drained and not is_own and register.closed is None:
                self._reporter.tell(HostKeptOut, round=register.round, host=name, reason=exclusion.reason)
        self._drained = frozenset(register.drained)

    def tell_restart(self, register: Register | None, report: Report, *, is_news: bool) -> None:
        """Log why the round restarts. Workers often fail before a loss is known: then log that too, once."""
        if register is None:
            return
        if register.lost and not register.restart and register.round_id == self._loss_untold:
            self._loss_untold, is_news = "", True
        if is_news:
            kind = register.restart_kind
            if kind is Restart.REQUEST and register.notice is not None and register.notice.admits:
                kind = Restart.ADMISSION  # the leader ends each notice with a request
            self._reporter.tell(
                RoundDisturbed,
                round=register.round,
                reason=register.reason,
                outlook=register.outlook.value,
                cause=kind.name.lower() if kind else "",
                standstill=report.still_seconds if kind is Restart.STALL and report.round == register.round else 0.0,
            )
