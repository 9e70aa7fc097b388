"""The events that each node takes from the register, each once: drains, swaps, and why a round restarts."""

from __future__ import annotations

from rdzv_core.events import HostKeptOut, HostSwapped, RoundDisturbed
from rdzv_engine.machine.faults.swaps import describe_swap
from rdzv_engine.machine.state.register import Register, Restart, Swap
from rdzv_engine.machine.state.report import Report
from rdzv_engine.node.base.reporter import Reporter


class MemberEvents:
    """Remembers what this node has reported."""

    def __init__(self, reporter: Reporter) -> None:
        self._reporter = reporter
        self._drained: frozenset[str] = frozenset()
        """The hosts and nodes that the last register kept out of the run."""
        self._last_swap: Swap | None = None
        """The last replacement of a member by a spare that this node has logged."""
        self._entered_round_id = ""
        """The last round that this node has entered."""
        self._awaits_first_loss = False
        """This node has not logged a lost member of that round yet."""

    def entered(self, round_id: str) -> None:
        """This node has become a member of a round."""
        self._entered_round_id = round_id
        self._awaits_first_loss = True

    def emit_drained_hosts(self, register: Register, own_addr: str) -> None:
        """Name the other hosts that must stay out from now on."""
        for name, exclusion in register.drained.items():
            is_new = name not in self._drained
            is_own = name in (self._reporter.node_id, own_addr)  # a drain of this node has an event of its own
            if is_new and not is_own and register.closed is None:
                self._reporter.emit(HostKeptOut, round=register.round, host=name, reason=exclusion.reason)
        self._drained = frozenset(register.drained)

    def emit_swap(self, register: Register) -> None:
        """Name the host that was swapped out for the register's round, if there is one."""
        swap = register.new_swap
        if swap is None or swap == self._last_swap or register.closed is not None:
            return
        self._last_swap = swap
        self._reporter.emit(HostSwapped, round=register.round, host=swap.host, reason=describe_swap(register))

    def emit_restart(self, register: Register | None, report: Report, *, is_news: bool) -> None:
        """Log why the round restarts, if this node has just learned of the restart (``is_news``).

        Also log it when this node's round first shows a lost member, even if the restart was known before.
        """
        if register is None:
            return

        # Workers often fail before the loss of their peer is known. The restart is then no news any more, but the log
        # must still name the lost host.
        kind = register.restart_kind
        is_own_round = register.round_id == self._entered_round_id
        is_loss_in_own_round = kind is Restart.LOSS and is_own_round
        is_first_loss = is_loss_in_own_round and self._awaits_first_loss
        if is_first_loss:
            self._awaits_first_loss = False
        if not is_news and not is_first_loss:
            return

        # When a notice is over, the restart always has the kind REQUEST. The notice says whether it was for a new node.
        is_notice_for_new_node = register.notice is not None and register.notice.is_for_new_node
        if kind is Restart.REQUEST and is_notice_for_new_node:
            kind = Restart.ADMISSION

        has_reported_stall = kind is Restart.STALL and report.round == register.round
        self._reporter.emit(
            RoundDisturbed,
            round=register.round,
            reason=register.reason,
            outlook=register.outlook.value,  # whether a next round can form
            cause=kind.name.lower() if kind else "",
            standstill=report.still_seconds if has_reported_stall else 0.0,  # for how long our workers had not moved
        )
