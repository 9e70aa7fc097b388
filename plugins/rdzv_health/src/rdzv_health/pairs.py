"""Lets the members of a round measure a small all-reduce in pairs. Rank 0 compares the results."""

from __future__ import annotations

import json
import logging
import threading
import time
from dataclasses import asdict, replace
from datetime import timedelta

import torch
import torch.distributed as dist

from rdzv_core.hooks import JoinedRound
from rdzv_core.kit.store_call import call_store
from rdzv_core.kit.tcp_store import await_keys, poll
from rdzv_core.options import OptionValues
from rdzv_health.ring import Link, bad_ranks, turns, usual

logger = logging.getLogger("rdzv_core.health")

BYTES = 4 * 2**20
REPEATS = 5
"""The best of so many counts: one slow all-reduce says nothing."""

STEPS = 5
"""The vote, three turns and the verdict: each may take ``health_timeout``."""


def check_pairs(joined: JoinedRound, values: OptionValues) -> str | None:
    """Return why this member must leave. If the check itself does not complete, no member must."""
    deadline = time.monotonic() + STEPS * values["health_timeout"]
    try:
        verdict = call_store(
            _Member(joined, values).take_part, lambda: joined.is_current() and time.monotonic() < deadline
        )
    except dist.DistError:  # rank 0 has ended
        verdict = None
    if verdict is None:
        logger.warning("Not all nodes have measured their network. One was lost, or lacks RDZV_HEALTH_PAIRS.")
    return verdict or None


class _Member:
    def __init__(self, joined: JoinedRound, values: OptionValues) -> None:
        self._joined = joined
        self._values = values
        self._store = dist.PrefixStore("health", joined.store)

    def take_part(self, stop: threading.Event) -> str | None:
        """Return why this member is bad; empty if it is not, None if it was stopped."""
        joined, store = self._joined, self._store
        store.add("wanted", int(joined.follows_failure or self._values["health_pairs"] == "always"))
        if not self._meet("vote", stop):
            return None
        if not store.add("wanted", 0):
            return ""
        before = (joined.rank - 1) % joined.world
        for number, links in enumerate(turns(joined.world)):
            if joined.rank in links:
                store.set(f"result/{joined.rank}", json.dumps([joined.addr, asdict(self._measure(joined.rank, 0))]))
            elif before in links:
                self._measure(before, 1)
            if not self._meet(f"turn/{number}", stop):
                return None
        if joined.rank == 0:
            store.set("verdict", json.dumps(self._judge()))
        if not await_keys(store, ["verdict"], stop.wait):
            return None
        norm, bad = json.loads(store.get("verdict"))
        store.add("read", 1)
        if str(joined.rank) in bad:  # when it leaves, the others stop waiting for the verdict
            poll(lambda: store.add("read", 0) >= joined.world, stop.wait)
        logger.info("Typical all-reduce between two nodes: %s.", norm)
        for reason in bad.values():
            logger.warning("A node is left out: %s.", reason)
        return str(bad.get(str(joined.rank), ""))

    def _meet(self, key: str, stop: threading.Event) -> bool:
        self._store.add(key, 1)
        return poll(lambda: self._store.add(key, 0) >= self._joined.world, stop.wait)

    def _measure(self, link: int, side: int) -> Link:
        timeout = self._values["health_timeout"]
        deadline = time.monotonic() + timeout
        try:
            group = dist.ProcessGroupGloo(
                dist.PrefixStore(f"link/{link}", self._store), side, 2, timedelta(seconds=timeout)
            )
            latency, transfer = (min(_all_reduce(group, size, deadline) for _ in range(REPEATS)) for size in (1, BYTES))
        except RuntimeError as error:
            return Link(error="failed: " + " ".join(str(error).split())[-150:])
        return Link(latency=latency, bandwidth=BYTES / transfer)

    def _judge(self) -> tuple[str, dict[int, str]]:
        world = self._joined.world
        results = [json.loads(data) for data in self._store.multi_get([f"result/{rank}" for rank in range(world)])]
        hosts = [host for host, _ in results]
        links = [
            replace(Link(**link), is_local=host == hosts[(rank + 1) % world])
            for rank, (host, link) in enumerate(results)
        ]
        bad = {
            rank: f"the network of {hosts[rank]} is bad, with {hosts[rank - 1]} ({links[rank - 1]}) and with "
            f"{hosts[(rank + 1) % world]} ({links[rank]})"
            for rank in bad_ranks(links, self._values["health_pair_factor"])
        }
        return str(usual(links)), bad


def _all_reduce(group: dist.ProcessGroupGloo, size: int, deadline: float) -> float:
    """Return its seconds."""
    tensor = torch.frombuffer(bytearray(size), dtype=torch.uint8)  # starts no thread pool in a launcher that may fork
    began = time.monotonic()
    group.allreduce([tensor]).wait(timedelta(seconds=max(0.001, deadline - began)))
    return time.monotonic() - began
