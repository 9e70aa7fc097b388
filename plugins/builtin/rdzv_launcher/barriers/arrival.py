"""Makes the members of a round wait until all have reached its store.

torch's agents exchange data through that store as soon as they have a round, and a launcher fails if one agent does not
answer. So one member that died, or cannot reach the store, would end the job for all. With this wait all members return
to their agents, or all give the round up: the last one to arrive or the first one to give up decides, by
compare-and-set. That decision is the *verdict*.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any, Protocol

import torch.distributed as dist

from rdzv_core.kit.store_call import call_store
from rdzv_core.kit.tcp_store import await_keys

# The keys in the store:
COUNT = "rdzv/arrived"
VERDICT = "rdzv/verdict"

# The two verdicts:
ALL_CAME = b"all came"
GIVEN_UP = b"given up"

VERDICT_SECONDS = 10.0
"""Timeout for the final answer of the store, after a member has given up."""


class Shared(Protocol):
    """Something that the members of a round tell each other while they arrive."""

    def offer(self, store: Any) -> None:
        """Write, before this member arrives."""

    def learn(self, store: Any) -> None:
        """Read, after all have arrived."""


def all_arrive(
    store: Any, member_count: int, is_current: Callable[[], bool], timeout: float, shared: Sequence[Shared] = ()
) -> bool:
    """Wait until all members have reached the store.

    Args:
        store: The store of the round, which rank 0 hosts.
        member_count: That of the round.
        is_current: Returns whether the round is still valid. It is not after the loss of a member, for example.
        timeout: In seconds.
        shared: What the members tell each other meanwhile.

    Returns:
        Whether all have arrived. If not, all members give the round up and join the next one.
    """
    deadline = monotonic() + timeout

    def should_wait() -> bool:
        return is_current() and monotonic() < deadline

    # A call to a frozen host never returns. So it runs in a thread, and the main thread stays free for signals.
    # When should_wait() says no, the thread gives the round up, and gets VERDICT_SECONDS to learn the verdict.
    try:
        have_all_arrived = call_store(
            partial(_share_and_arrive, store, member_count, shared), should_wait, grace=VERDICT_SECONDS
        )
    except dist.DistError:
        return False  # rank 0 has ended, and its store with it
    return bool(have_all_arrived)  # None if the store has not answered


def _share_and_arrive(store: Any, member_count: int, shared: Sequence[Shared], stop: threading.Event) -> bool:
    """Write this member's ``shared`` values to the store, wait for all members, and then read their values.

    Return whether all have arrived. If not, the values are not read.
    """
    for part in shared:
        part.offer(store)

    if not _arrive(store, member_count, stop):
        return False

    with suppress(dist.DistError):  # the verdict holds for all members, even if this one cannot read any more
        for part in shared:
            part.learn(store)
    return True


def _arrive(store: Any, member_count: int, stop: threading.Event) -> bool:
    """Count this member, and wait for the verdict until ``stop`` is set. Return whether all have arrived."""
    is_last = store.add(COUNT, 1) == member_count
    if is_last:
        return _propose_verdict(store, ALL_CAME)

    has_verdict = await_keys(store, [VERDICT], stop.wait)
    if has_verdict:
        return bytes(store.get(VERDICT)) == ALL_CAME
    return _propose_verdict(store, GIVEN_UP)


def _propose_verdict(store: Any, proposal: bytes) -> bool:
    """Write the verdict unless there is one. Return whether it is that all have arrived."""
    verdict = bytes(store.compare_set(VERDICT, "", proposal.decode()))
    # Write the verdict again, because a TCPStore without libuv does not wake the waiting members for a compare_set.
    store.set(VERDICT, verdict.decode())
    return verdict == ALL_CAME
