"""What a person can ask of a running job: a restart, and that a host stays out."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from rdzv_core.backend import CoordinationBackend
from rdzv_engine.machine.abilities import Ability
from rdzv_engine.machine.overview import NodeOverview, overview
from rdzv_engine.machine.record import all_have_ability
from rdzv_engine.machine.register import MOST_NAMES, Exclusion, Register
from rdzv_engine.machine.report import Notice
from rdzv_engine.machine.verdicts import is_replaced_by_hard_notice, planned_notice, room_to_drain
from rdzv_engine.machine.view import View
from rdzv_engine.runs.present import read_view, rewrite


def restart(backend: CoordinationBackend, reason: str, notice: float = 0.0) -> Notice | None:
    """Tell the members to restart, unless they do so already, or the run has ended.

    All workers first get ``notice`` seconds to save. By default they get none, and a running notice ends: people
    restart a job that hangs, or whose model must not be saved.

    Returns:
        The notice that runs now; None if the restart has begun.

    Raises:
        ValueError: A node is too old for a notice.
    """

    def change(register: Register) -> dict[str, Any] | None:
        if register.must_restart or register.closed:
            return None
        return _restarting(register, read_view(backend), reason, notice) or None

    return _running_notice(rewrite(backend, change))


def drain(backend: CoordinationBackend, run: str, name: str, reason: str, notice: float | None) -> Notice | None:
    """Keep a host or a node out. If it is a member, :func:`restart` the others.

    Without a time for the ``notice``, the workers get the soft notice of any planned restart.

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

    return _running_notice(rewrite(backend, lambda now: None if now.closed else change(now)))


def undo_drain(backend: CoordinationBackend, *names: str) -> None:
    """Let these hosts or nodes join again."""
    rewrite(backend, lambda now: {"drained": _drained_except(now, *names)})


def nodes_named(name: str, nodes: Iterable[NodeOverview]) -> list[NodeOverview]:
    """Return the nodes on a host, or the one with this id."""
    return [node for node in nodes if name and name in (node.host, node.node_id)]


def _running_notice(register: Register | None) -> Notice | None:
    return None if register is None or register.must_restart else register.notice


def _restarting(register: Register, view: View, reason: str, seconds: float | None) -> dict[str, Any]:
    """Return the changes that begin a restart. ``seconds`` is the time of a hard notice; None asks for a soft one."""
    if seconds == 0 or register.must_restart:
        return _restarting_at_once(register, view, reason)

    if seconds is None:
        if register.notice is not None:
            return {}  # the workers are saving already
        notice = planned_notice(view, reason)
        return {"notice": notice, "reason": reason} if notice else _restarting_at_once(register, view, reason)

    if not is_replaced_by_hard_notice(register.notice, seconds):
        return {}
    if not all_have_ability(view.records, Ability.ACCEPTS_NEW_FIELDS):
        raise ValueError("The run has nodes of an older version, which cannot pass a notice on. Omit --notice.")
    return {"notice": Notice(seconds=seconds, reason=reason), "reason": reason}


def _restarting_at_once(register: Register, view: View, reason: str) -> dict[str, Any]:
    all_at_work = all(node.state == "running" for node in overview(view).nodes if node.rank is not None)
    planned = register.planned or (all_at_work and not register.must_restart)

    # A running notice stays in the register, because it makes the restart free. But it is no longer the cause.
    notice = replace(register.notice, admits=False) if register.notice else None
    return {"restart": True, "planned": planned, "reason": reason, "notice": notice}


def _drained_except(register: Register, *names: str) -> dict[str, Exclusion]:
    return {name: why for name, why in register.drained.items() if name not in names}
