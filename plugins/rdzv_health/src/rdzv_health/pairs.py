"""Lets the members of a round measure a small all-reduce in pairs. Rank 0 compares the results.

The members form a ring: *link* ``i`` connects rank ``i`` with the next one. In one *turn*, links that share no member
are measured at the same time. The members coordinate through the round's store: they agree whether to measure at all,
take the turns, and read the *verdict*, in which rank 0 says which members have a bad network.
"""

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
from rdzv_health.ring import Link, bad_ranks, turns, typical_link

logger = logging.getLogger("rdzv_core.health")

BYTES = 4 * 2**20
REPEATS = 5
"""Each measurement is the fastest of so many all-reduces, since a single slow one says nothing about the link."""

STEPS = 5
"""The vote, three turns and the verdict: each may take ``health_timeout``."""

_MAY_STAY = ""
"""In place of the reason to leave, for a member whose network was not found to be bad."""
_ERROR_LENGTH = 150
"""So many characters from the end of an error of gloo go into the verdict."""


def check_pairs(joined: JoinedRound, values: OptionValues) -> str | None:
    """Return why this member must leave; None if it may stay. If the check does not complete, all members stay."""
    deadline = time.monotonic() + STEPS * values["health_timeout"]

    def may_go_on() -> bool:
        """Return False once the round must restart, or the time is up."""
        return joined.is_current() and time.monotonic() < deadline

    try:
        # call_store() runs take_part() in a thread, and sets its event `stop` when may_go_on() returns False.
        # The result is a reason to leave, or _MAY_STAY, or None if the check did not complete.
        reason = call_store(_Member(joined, values).take_part, may_go_on)
    except dist.DistError:  # rank 0, which hosts the store, has ended
        reason = None

    if reason is None:
        logger.warning("Not all nodes have measured their network. One was lost, or lacks RDZV_HEALTH_PAIRS.")
        return None
    return None if reason == _MAY_STAY else reason


class _Member:
    def __init__(self, joined: JoinedRound, values: OptionValues) -> None:
        self._joined = joined
        self._values = values
        self._store = dist.PrefixStore("health", joined.store)

    def take_part(self, stop: threading.Event) -> str | None:
        """Vote and measure. Return why this member must leave, or ``_MAY_STAY``; None if ``stop`` was set first."""
        # A member knows only whether its own workers failed in the last round. So one vote makes all members measure.
        wants_check = self._joined.follows_failure or self._values["health_pairs"] == "always"
        self._store.add("wanted", 1 if wants_check else 0)
        if not self._wait_for_all("vote", stop):
            return None
        if self._read_counter("wanted") == 0:
            return _MAY_STAY

        for number, links in enumerate(turns(self._joined.world)):
            self._take_turn(links)
            if not self._wait_for_all(f"turn/{number}", stop):
                return None

        if self._joined.rank == 0:
            self._store.set("verdict", json.dumps(self._judge()))
        return self._read_verdict(stop)

    def _take_turn(self, links: range) -> None:
        """Measure the connection to the next member or to the previous one, if it is among ``links``.

        ``links`` are the connections that are measured now. Link ``i`` joins rank ``i`` (side 0) and the next rank
        (side 1).
        """
        own_link = self._joined.rank
        previous_link = (own_link - 1) % self._joined.world
        if own_link in links:
            result = self._measure(own_link, side=0)
            self._store.set(f"result/{own_link}", json.dumps([self._joined.addr, asdict(result)]))
        elif previous_link in links:  # the previous member stores the result
            self._measure(previous_link, side=1)

    def _read_verdict(self, stop: threading.Event) -> str | None:
        """Wait until rank 0 has published which members have a bad network, and log that verdict.

        Return why this member must leave, or ``_MAY_STAY`` if it need not. Return None if ``stop`` was set before the
        verdict came.
        """
        if not await_keys(self._store, ["verdict"], stop.wait):
            return None
        typical, reasons = json.loads(self._store.get("verdict"))
        self._store.add("read", 1)

        # A bad member waits until all have read the verdict. Its leaving restarts the round, which would stop the
        # members that still wait for the verdict.
        rank = str(self._joined.rank)  # keys are strings in JSON
        if rank in reasons:
            poll(lambda: self._read_counter("read") >= self._joined.world, stop.wait)

        logger.info("Typical all-reduce between two nodes: %s.", typical)
        for reason in reasons.values():
            logger.warning("A node is left out: %s.", reason)
        return str(reasons.get(rank, _MAY_STAY))

    def _wait_for_all(self, key: str, stop: threading.Event) -> bool:
        """A barrier. Return False if this member was stopped before all had arrived."""
        self._store.add(key, 1)
        return poll(lambda: self._read_counter(key) >= self._joined.world, stop.wait)

    def _read_counter(self, key: str) -> int:
        return int(self._store.add(key, 0))

    def _measure(self, link: int, side: int) -> Link:
        """Measure a link with the member at its other end. ``side`` is this member's rank in their group of two."""
        timeout = self._values["health_timeout"]
        deadline = time.monotonic() + timeout
        try:
            store = dist.PrefixStore(f"link/{link}", self._store)
            group_size = 2
            group = dist.ProcessGroupGloo(store, side, group_size, timedelta(seconds=timeout))
            latency = min(_all_reduce(group, size=1, deadline=deadline) for _ in range(REPEATS))  # a single byte
            transfer_seconds = min(_all_reduce(group, size=BYTES, deadline=deadline) for _ in range(REPEATS))
        except RuntimeError as error:  # gloo cannot connect, or times out
            one_line = " ".join(str(error).split())
            return Link(error=f"failed: {one_line[-_ERROR_LENGTH:]}")
        return Link(latency=latency, bandwidth=BYTES / transfer_seconds)

    def _judge(self) -> tuple[str, dict[int, str]]:
        """Return the typical result, and for the rank of each bad member why it is bad."""
        world = self._joined.world
        # Each rank has stored its host, and what it measured on the link to the next rank.
        keys = [f"result/{rank}" for rank in range(world)]
        results = [json.loads(data) for data in self._store.multi_get(keys)]
        hosts = [host for host, _ in results]
        next_hosts = hosts[1:] + hosts[:1]  # the last rank is followed by rank 0

        links = []
        for (host, fields), next_host in zip(results, next_hosts, strict=True):
            is_within_one_host = host == next_host
            links.append(replace(Link(**fields), is_local=is_within_one_host))

        reasons = {}
        for rank in bad_ranks(links, self._values["health_pair_factor"]):
            with_previous = f"{hosts[rank - 1]} ({links[rank - 1]})"  # for rank 0, the index -1 closes the ring
            with_next = f"{next_hosts[rank]} ({links[rank]})"
            reasons[rank] = f"the network of {hosts[rank]} is bad, with {with_previous} and with {with_next}"
        return str(typical_link(links)), reasons


def _all_reduce(group: dist.ProcessGroupGloo, size: int, deadline: float) -> float:
    """Return how many seconds one all-reduce of ``size`` bytes takes."""
    tensor = torch.frombuffer(bytearray(size), dtype=torch.uint8)  # starts no thread pool in a launcher that may fork
    began = time.monotonic()
    timeout = max(0.001, deadline - began)  # for torch, 0 means no timeout
    group.allreduce([tensor]).wait(timedelta(seconds=timeout))
    return time.monotonic() - began
