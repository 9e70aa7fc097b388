"""Makes the members of a round wait until all have reached its store.

torch's agents exchange data through that store as soon as they have a round, and a launcher fails if one agent does not
answer. So one member that died, or cannot reach the store, would end the job for all. With this wait all members return
to their agents, or all give the round up: the last one to arrive or the first one to give up decides, by
compare-and-set.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from time import monotonic
from typing import Any, Protocol

import torch.distributed as dist

from rdzv_core.kit.store_call import call_store
from rdzv_core.kit.tcp_store import await_keys

COUNT, VERDICT = "rdzv/arrived", "rdzv/verdict"
ALL_CAME, GIVEN_UP = b"all came", b"given up"

VERDICT_SECONDS = 10.0
"""Timeout for the final answer of the store, after a member has given up."""


class Shared(Protocol):
    """Something that the members of a round tell each other while they arrive."""

    def offer(self, store: Any) -> None:
        """Write, before this member arrives."""

    def learn(self, store: Any) -> None:
        """Read, after all have arrived."""


def all_arrive(
    store: Any, world: int, is_current: Callable[[], bool], timeout: float, shared: Sequence[Shared] = ()
) -> bool:
    """Wait until all members have reached the store.

    Args:
        store: The store of the round.
        world: The number of members.
        is_current: Returns whether the round still exists.
        timeout: In seconds.
        shared: What the members tell each other meanwhile.

    Returns:
        Whether all have arrived. If not, all members give the round up and join the next one.
    """

    def arrive(stop: threading.Event) -> bool:
        if store.add(COUNT, 1) == world:
            return _verdict(store, ALL_CAME)
        if await_keys(store, [VERDICT], stop.wait):
            return bytes(store.get(VERDICT)) == ALL_CAME
        return _verdict(store, GIVEN_UP)

    def share_and_arrive(stop: threading.Event) -> bool:
        for one in shared:
            one.offer(store)
        if not arrive(stop):
            return False
        with suppress(dist.DistError):  # the verdict holds for all members
            for one in shared:
                one.learn(store)
        return True

    deadline = monotonic() + timeout
    try:
        came = call_store(share_and_arrive, lambda: is_current() and monotonic() < deadline, grace=VERDICT_SECONDS)
    except dist.DistError:
        return False  # rank 0 has ended, and its store with it
    return bool(came)


def _verdict(store: Any, mine: bytes) -> bool:
    """Write the decision unless there is one. Return whether it is that all have arrived."""
    verdict = bytes(store.compare_set(VERDICT, "", mine.decode()))
    store.set(VERDICT, verdict.decode())  # a TCPStore without libuv wakes nobody for compare_set
    return verdict == ALL_CAME
