"""What a person can ask of a running job: a restart, and that a host stays out."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from rdzv_core.backend import CoordinationBackend
from rdzv_engine.machine.overview import NodeOverview, overview
from rdzv_engine.machine.record import common_minor
from rdzv_engine.machine.register import MOST_NAMES, Exclusion, Register
from rdzv_engine.machine.report import Notice
from rdzv_engine.machine.standing import View
from rdzv_engine.machine.verdicts import planned_notice, room_to_drain
from rdzv_engine.runs.present import read_view, rewrite


def restart(backend: CoordinationBackend, reason: str, notice: float | None = None) -> float:
    """Tell the members to restart, unless they do so already, or the run has ended.

    All workers first get ``notice`` seconds to save; with None, the time that their job gives them. Returns that time.

    Raises:
        ValueError: A node is too old for a notice.
    """

    def change(register: Register) -> dict[str, Any] | None:
        return _restarting(register, read_view(backend), reason, notice) or None

    return _time_to_save(rewrite(backend, lambda now: None if now.disturbed or now.closed else change(now)))


def drain(backend: CoordinationBackend, run: str, name: str, reason: str, notice: float | None) -> float:
    """Keep a host or a node out. If it is a member, :func:`restart` the others.

    Raises:
        ValueError: The list of such names is full, or a node is too old for a notice.
    """

    def change(register: Register) -> dict[str, Any]:
        view = read_view(backend)  # a spare may have become a member
        others = room_to_drain(replace(register, drained=_drained_except(register, name)), view)
        if others is None:
            raise ValueError(f"Run '{run}' keeps {MOST_NAMES} hosts out already. --undo lets one join again.")
        changes: dict[str, Any] = {"drained": {**others, name: Exclusion(reason=reason)}}
        member = next((node for node in nodes_named(name, overview(view).nodes) if node.state == "running"), None)
        if member is None:
            return changes
        return changes | _restarting(register, view, f"{member.host} leaves: {reason}", notice)

    return _time_to_save(rewrite(backend, lambda now: None if now.closed else change(now)))


def undo_drain(backend: CoordinationBackend, *names: str) -> None:
    """Let these hosts or nodes join again."""
    rewrite(backend, lambda now: {"drained": _drained_except(now, *names)})


def nodes_named(name: str, nodes: Iterable[NodeOverview]) -> list[NodeOverview]:
    """Return the nodes on a host, or the one with this id."""
    return [node for node in nodes if name and name in (node.host, node.node_id)]


def _time_to_save(register: Register | None) -> float:
    return register.notice.seconds if register is not None and register.notice and not register.disturbed else 0.0


def _restarting(register: Register, view: View, reason: str, seconds: float | None) -> dict[str, Any]:
    if seconds != 0 and not register.disturbed:
        if register.notice is not None and (seconds is None or seconds >= register.notice.seconds):
            return {}  # the workers are saving already, and a deadline is never put off
        if seconds and common_minor(view.records) < 1:
            raise ValueError("The run has nodes of an older version, which cannot pass a notice on. Omit --notice.")
        if notice := Notice(seconds=seconds, reason=reason) if seconds else planned_notice(view, reason):
            return {"notice": notice, "reason": reason}
    all_at_work = all(node.state == "running" for node in overview(view).nodes if node.rank is not None)
    planned = register.planned or (all_at_work and not register.disturbed)
    return {"restart": True, "planned": planned, "reason": reason}


def _drained_except(register: Register, *names: str) -> dict[str, Exclusion]:
    return {name: why for name, why in register.drained.items() if name not in names}
