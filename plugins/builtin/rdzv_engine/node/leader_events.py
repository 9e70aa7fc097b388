"""The events that only the leader reports: what it has decided, and what it finds odd."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence

from rdzv_core.endpoint import is_loopback
from rdzv_core.events import (
    HintShared,
    HostCrowded,
    HostDrained,
    NodeSlow,
    RanksWaiting,
    RoundDecided,
)
from rdzv_engine.machine.bad_nodes import stragglers
from rdzv_engine.machine.hangs import find_delay
from rdzv_engine.machine.placement import shared_hints
from rdzv_engine.machine.register import Register
from rdzv_engine.machine.view import View
from rdzv_engine.node.reporter import Reporter
from rdzv_engine.node.round_faults import RoundFaults
from rdzv_engine.node.settings import SessionSettings


class LeaderEvents:
    """Turns what one leader sees and writes into events."""

    def __init__(self, settings: SessionSettings, reporter: Reporter) -> None:
        self._settings = settings
        self._node_id = reporter.node_id
        self._reporter = reporter
        self._tell = reporter.tell
        self._round_id, self._faults = "", RoundFaults(0, reporter)
        self._has_told_of_crowd = False
        self._slow: set[tuple[int, str]] = set()
        """Round and id of the nodes that were reported as slow."""
        self._delay: tuple[int, float] | None = None
        """The round of the present delay, and after how many seconds it is told; never, once it was."""
        self._was_idle = False

    def saw(self, view: View, now: float) -> None:
        """Warn of slow nodes, of long waits and of too many launchers."""
        register = view.register
        if register is not None and register.closed is not None:
            return  # old nodes may still be leaving
        self._crowd(view)
        if register is None:
            return
        self._faults_of(register).saw(register, view, now)
        if register.must_restart:
            return
        for node_id, factor in stragglers(view).items():
            if (register.round, node_id) not in self._slow:
                self._slow.add((register.round, node_id))
                reason = f"its steps take {factor:.1f} times as long as those of the others"
                self._tell(NodeSlow, round=register.round, host=view.hosts[node_id], reason=reason)
        self._tell_delay(register.round, view)

    def _tell_delay(self, number: int, view: View) -> None:
        """Tell of a delay once: when all have reported, or when it has lasted twice as long as at the first report.

        Tell of it again when nobody works any more.
        """
        delay = find_delay(view.live_members, number, has_all_reports=view.has_all_reports) if view.reporting else None
        if delay is None:
            self._delay = None
            return
        due = self._delay[1] if self._delay and self._delay[0] == number else 2 * delay.seconds
        has_stopped, self._was_idle = delay.is_idle and not self._was_idle, delay.is_idle
        if has_stopped or (due < math.inf and (delay.is_complete or delay.seconds >= due)):
            due = math.inf
            self._tell(RanksWaiting, round=number, host=delay.node.addr if delay.node else "", reason=delay.reason)
        self._delay = number, due

    def wrote(self, register: Register, view: View, member_ids: Sequence[str], now: float) -> None:
        """Report the write that followed from ``view``. ``member_ids`` are the members of a new round."""
        before, faults = view.register, RoundFaults(0, self._reporter)
        if before is not None and before.closed is None:
            faults = self._faults_of(before)
            if register.round != before.round or register.closed is not None:
                faults.end(before, view, self._settings.policy, is_closed=register.closed is not None)
            else:
                faults.wrote(before, register, view, now)
            for name in register.drained.keys() - before.drained.keys():
                self._tell(HostDrained, round=before.round, host=name, reason=register.drained[name].reason)
        if member_ids:
            self._round(register, view, member_ids, faults)

    def hints(self, number: int, view: View, member_ids: Sequence[str]) -> None:
        """Warn if members of a new round ask for the same rank."""
        chosen = set(member_ids)
        for hint, node_ids in shared_hints([r for r in view.records if r.node_id in chosen]).items():
            self._tell(HintShared, round=number, rank_hint=hint, node_ids=node_ids)

    def _crowd(self, view: View) -> None:
        """Somebody may have started a launcher for each GPU."""
        most = self._settings.rules.max_nodes
        if self._has_told_of_crowd or len(view.records) <= most:
            return
        host, launchers = Counter(record.addr for record in view.records).most_common(1)[0]
        if launchers > 1 and not is_loopback(host):
            self._has_told_of_crowd = True
            self._tell(HostCrowded, host=host, launchers=launchers, max_nodes=most)

    def _round(self, register: Register, view: View, member_ids: Sequence[str], last: RoundFaults) -> None:
        is_same_job = view.register is not None and view.register.life == register.life
        old = (view.members or {}) if is_same_job else {}
        joined = sorted((n for n in member_ids if n not in old), key=view.hosts.__getitem__)
        self._tell(
            RoundDecided,
            round=register.round,
            round_id=register.round_id,
            world=register.world,
            reason=register.reason,
            joined=view.hosts_of(joined),
            joined_ids=tuple(joined),
            left=tuple(sorted(view.hosts_of(old.keys() - member_ids))),
            addr=view.hosts.get(self._node_id, ""),
            keep=self._settings.keep,
            idle=round(last.idle, 3),
            short=round(last.short, 3),
        )

    def _faults_of(self, register: Register) -> RoundFaults:
        if register.round_id != self._round_id:
            self._round_id, self._faults = register.round_id, RoundFaults(register.round, self._reporter)
        return self._faults
