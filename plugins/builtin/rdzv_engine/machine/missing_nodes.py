"""The text of the join-timeout error: which nodes are here, and which are missing."""

from __future__ import annotations

from collections.abc import Sequence

from rdzv_core.text import some
from rdzv_engine.machine.placement import choose, incomplete_domains
from rdzv_engine.machine.record import Record, split_by_nnodes
from rdzv_engine.machine.rules import Rules
from rdzv_engine.machine.view import View, group_nodes, next_life

NAMED = 8
"""The most nodes to list by name; the rest are counted."""


def describe_missing_nodes(view: View, rules: Rules, segment: int = 0) -> str:
    """Say why no round formed, and what to do."""
    leaving: Sequence[Record] = ()
    if view.register is not None and view.register.closed is not None:
        view, leaving = next_life(view)
    groups, register = group_nodes(view, overstayed=False), view.register
    present, others = split_by_nnodes((*groups.back_at_barrier, *groups.newcomers), rules)
    parts = [f"waiting: {len(present)} of at least {rules.min_nodes} nodes ({_named(present)})"]
    if view.register is None and view.withdrawn:
        parts.append(f"left a moment ago: {len(view.withdrawn)}")
    if others:
        ours = f"{rules.min_nodes}:{rules.max_nodes}"
        parts.append(f"with an --nnodes other than {ours}: {len(others)} ({_named(others)})")
    if leaving:
        parts.append(f"still leaving the run that has ended: {len(leaving)} ({_named(leaving)})")
    if register is not None and groups.in_round:
        parts.append(f"still in round {register.round}: {len(groups.in_round)} ({_named(groups.in_round)})")
    if register is not None and groups.absent:
        names = f" ({some([view.hosts.get(n, n) for n in view.gone], NAMED)})" if view.gone else ""
        parts.append(f"gone from round {register.round}: {groups.absent}{names}")
    if incomplete := incomplete_domains(present, segment):
        parts.append(f"domains with too few nodes: {some(incomplete, NAMED)}")
    short = len(choose(present, rules.max_nodes, segment)) < rules.min_nodes
    has_left = view.register is None and bool(view.withdrawn)
    advice = _advice(bool(groups.in_round or leaving), bool(others), short, has_left)
    return f"{'; '.join(parts)}. {advice}"


def _advice(occupied: bool, mixed: bool, short: bool, has_left: bool) -> str:
    if mixed:
        return "Start all nodes with the same --nnodes."
    if occupied:
        return (
            "A new round waits until all members have stopped their workers. See the logs of those that are still in "
            "the last round."
        )
    if short and has_left:
        return "The node that gave up first may know the cause: see its log."
    if short:
        return (
            "Nodes that are missing have not reached the backend, or have left: read their logs, check that every "
            "node uses this run id and endpoint, or raise join_timeout."
        )
    return (
        "Enough nodes are here. Either last_call_timeout is not over, or no leader has decided, or rank 0 did not open "
        "its TCPStore. See the logs of the other nodes."
    )


def _named(records: Sequence[Record]) -> str:
    return some([record.who for record in records], NAMED) or "nobody"


def describe_nnodes(records: Sequence[Record]) -> str:
    """List the ``--nnodes`` that the nodes were started with, and on which hosts."""
    hosts: dict[str, list[str]] = {}
    for record in records:
        hosts.setdefault(f"{record.min_nodes}:{record.max_nodes}", []).append(record.addr)
    return "; ".join(f"--nnodes={nnodes} on {some(found, NAMED)}" for nnodes, found in hosts.items())
