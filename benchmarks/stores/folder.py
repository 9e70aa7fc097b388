"""What rdzv-folder asks of the file server: operations for a round, and in each second while a job trains.

    python -m benchmarks.stores.folder --nodes 3 64 256 [--json]
    python -m plugins.rdzv_folder.tests.nfs -m benchmarks.stores.folder --nodes 3 16 --nfs 4.2

Each node is a whole handler with default options in a process of its own, without rank 0's store. An operation is a
call that names a path, such as to list a folder or to rename. With ``--nfs`` it is a request to the server: the leader
and one member then have a client each, and the others share a third.
"""

from __future__ import annotations

import argparse
import gc
import json
import multiprocessing
import os
import secrets
import sys
import tempfile
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from rdzv_folder.backend import FolderBackend

from benchmarks.rounds.handlers import NoStores
from plugins.rdzv_folder.tests.nfs import CLIENTS, VERSIONS, count_requests, mount_point
from rdzv_core import DynamicRendezvousHandler

SETTLING = 10.0
"""Seconds after a round until nodes poll at their slowest."""


def make_counter(folder: Path, nfs: bool) -> Callable[[], int]:
    if nfs:
        return lambda: sum(count_requests(folder.parent).values())
    count = 0

    def note(event: str, arguments: tuple[Any, ...]) -> None:
        nonlocal count
        if event == "open" or event.startswith("os."):
            count += bool(arguments) and str(arguments[0]).startswith(str(folder))

    sys.addaudithook(note)
    stat = os.stat  # it has no audit event
    os.stat = lambda *arguments, **more: note("os.stat", arguments) or stat(*arguments, **more)
    return lambda: count


def serve(pipe: Connection, folder: Path, index: int, nodes: int, nfs: bool) -> None:
    """One node: do what the pipe says, and answer."""
    backend = FolderBackend(str(folder), "job")
    handler = DynamicRendezvousHandler.from_backend(
        "job", None, backend, nodes, nodes, f"node{index}", options={"lock_files": False}, stores=NoStores()
    )
    orders = {
        "count": make_counter(folder, nfs),
        "meet": lambda: handler.next_rendezvous().rank,
        "waiting": handler.num_nodes_waiting,
        "end": handler.shutdown,
    }
    while order := pipe.recv():
        pipe.send(orders[order]())


def ask(pipes: list[Connection], order: str) -> list[Any]:
    for pipe in pipes:
        pipe.send(order)
    return [pipe.recv() for pipe in pipes]


def measure(views: list[Path], nodes: int, seconds: float, nfs: bool) -> dict[str, float]:
    pipes = []
    gc.freeze()
    for index in range(nodes):
        ours, theirs = multiprocessing.Pipe()
        arguments = theirs, views[min(index, len(views) - 1)], index, nodes, nfs
        multiprocessing.get_context("fork").Process(target=serve, args=arguments, daemon=True).start()
        theirs.close()
        pipes.append(ours)
    pipes[0].send("meet")
    while not any(views[0].glob("*/run/run.lease")):  # so the first node leads
        time.sleep(0.05)
    assert sorted([*ask(pipes[1:], "meet"), pipes[0].recv()]) == [*range(nodes)]
    before, began = ask(pipes[:2], "count"), time.monotonic()
    assert sorted(ask(pipes, "meet")) == [*range(nodes)]
    took, met = time.monotonic() - began, ask(pipes[:2], "count")
    time.sleep(SETTLING)
    began, settled = time.monotonic(), ask(pipes[:2], "count")
    time.sleep(seconds)
    trained, seconds = ask(pipes[:2], "count"), time.monotonic() - began
    assert not any(ask(pipes, "waiting")), "a node was lost"
    entries = len([*views[0].rglob("*")])
    ask(pipes, "end")
    for pipe in pipes:
        pipe.send("")
    return {
        "nodes": nodes,
        "second round, s": round(took, 1),
        "member, round": met[1] - before[1],
        "leader, round": met[0] - before[0],
        "member, each s": round((trained[1] - settled[1]) / seconds, 1),
        "leader, each s": round((trained[0] - settled[0]) / seconds, 1),
        "inodes": entries,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="+", default=[3, 64, 256])
    parser.add_argument("--seconds", type=float, default=20.0, help="how long to train")
    parser.add_argument("--nfs", choices=VERSIONS)
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    for number, nodes in enumerate(given.nodes):
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as local:
            mounts = [mount_point(given.nfs, client) for client in CLIENTS] if given.nfs else [Path(local)]
            name = secrets.token_hex(4)
            row = measure([mount / name for mount in mounts], nodes, given.seconds, bool(given.nfs))
        if not number and not given.json:
            print(f"| {' | '.join(row)} |\n|{'---|' * len(row)}")
        print(json.dumps(row) if given.json else f"| {' | '.join(map(str, row.values()))} |", flush=True)


if __name__ == "__main__":
    main()
