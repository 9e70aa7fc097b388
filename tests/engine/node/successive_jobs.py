"""Starts and ends jobs that use the same run id."""

from __future__ import annotations

from rdzv_engine.machine.state.jobs import Job
from rdzv_engine.machine.state.record import COMMAND_ATTRIBUTE, ORIGIN_ATTRIBUTE
from rdzv_engine.runtime.signed import SignedBackend
from tests.engine.node.sessions import RUN, SessionCluster, SessionNode


def start(
    cluster: SessionCluster,
    commands: str,
    size: int = 2,
    *,
    typed=False,
    key="",
    timeout=600.0,
    is_cut=False,
    **settings,
) -> list[SessionNode]:
    """Start a node for each letter, which stands for its command. Each has the promise of its join as ``joined``."""
    nodes = []
    for command in commands:
        node = cluster.node(f"n{len(cluster.nodes)}", size, size, has_run_key=bool(key), **settings)
        node.cut = is_cut
        origin = Job(master_port=1, program="train.py", arguments_checksum=command).origin_json if typed else ""
        node.describe(attrs={COMMAND_ATTRIBUTE: command * 8, ORIGIN_ATTRIBUTE: origin})
        if key:
            node.backend = SignedBackend(node.backend, RUN, key)
        node.joined = node.join(timeout)
        nodes.append(node)
    return nodes


def running(commands: str = "aa", size: int = 2, **how) -> tuple[SessionCluster, list[SessionNode]]:
    cluster = SessionCluster()
    nodes = start(cluster, commands, size, **how)
    cluster.advance(20)
    return cluster, nodes


def end(cluster: SessionCluster, nodes: list[SessionNode], how: str) -> None:
    if how == "killed at the barrier":
        nodes[1].join()
    if how == "success":
        nodes[0].close()
    cluster.settle()
    for node in nodes:
        if how in ("left", "success"):
            node.leave()
        else:
            node.over = True
    cluster.settle()


def rounds(nodes: list[SessionNode]) -> set[int]:
    return {node.joined.result(0).assignment.round for node in nodes}
