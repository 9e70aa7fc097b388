"""The store for torch's agent: rank 0's, but no agent waits in it for nodes that are lost.

Agents wait for each other twice. Before they start their workers they exchange roles: each writes how many workers it
has, and reads the ranks that rank 0 gives them. If a member is lost, the others would wait for a minute, and then their
launchers would end. This store answers in its place. The agent starts its workers, learns at its next look that the
round restarts, and stops them again.

An agent whose workers have succeeded waits for all other agents, for up to five minutes. It adds to one key and waits
for another. This store lets the supervisor wait for the outcome of the job instead.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from operator import attrgetter
from typing import Any

import torch.distributed as dist

from rdzv_core.kit.store_call import call_store
from rdzv_core.kit.tcp_store import await_keys
from rdzv_engine.for_launcher import DynamicRendezvousHandler
from rdzv_launcher.private_torch.assumptions import RANKS, ROLE, ROLES, TERMINAL, ranks_among_equals
from rdzv_launcher.private_torch.torch_errors import torch_errors


class AgentStore(dist.Store):  # type: ignore[misc] # torch has no types here
    """Passes all calls to the store of the round, except those with which agents wait for each other."""

    def __init__(
        self, store: Any, handler: DynamicRendezvousHandler, rank: int, world: int, await_outcome: Callable[[], None]
    ) -> None:
        super().__init__()
        self._store = store
        self._handler = handler
        self.rank = rank
        self.world = world
        self._await_outcome = await_outcome
        self._role: Any = None
        """What this node has written in the exchange of roles."""
        self.has_ranks = True
        """False if the exchange of roles ended without an answer, so the workers have ranks that are only assumed."""

    def set(self, key: str, value: Any) -> None:
        """Write a value."""
        if key.startswith(ROLE):
            self._role = value
            with suppress(dist.DistError):  # rank 0 has died: the next call finds out
                self._store.set(key, value)
        elif not key.startswith(TERMINAL):
            self._store.set(key, value)

    def multi_get(self, keys: list[str]) -> list[bytes]:
        """Read values. If a member is lost in the exchange of roles, all count as having this node's role."""
        if not (all(key.startswith(ROLE) for key in keys) and ROLES.holds):
            return self._store.multi_get(keys)  # type: ignore[no-any-return]
        return self._exchange(keys) or [self._role] * len(keys)

    def get(self, key: str) -> bytes:
        """Read a value. If a member is lost in the exchange of roles, return the ranks for members that are alike."""
        if not (key.startswith(RANKS) and ROLES.holds):
            return self._store.get(key)  # type: ignore[no-any-return]
        if ranks := self._exchange([key]):
            return ranks[0]
        return ranks_among_equals(self._role, self.rank, self.world)

    def _exchange(self, keys: list[str]) -> list[bytes] | None:
        """Read what others write in the exchange of roles. Return None if the round is over before they have."""

        def read(stop: threading.Event) -> list[bytes] | None:
            try:
                return self._store.multi_get(keys) if await_keys(self._store, keys, stop.wait) else None
            except dist.DistError:
                stop.wait()  # rank 0 has died, and the rendezvous will soon know
                return None

        seconds = self.timeout.total_seconds()
        deadline, is_over = time.monotonic() + seconds, False

        def waits() -> bool:
            nonlocal is_over
            is_over = not self._handler.round_is_current  # asked only once: the answer may change back
            return not is_over and time.monotonic() < deadline

        with torch_errors(self._handler):
            values = call_store(read, waits)
        if not values and not is_over:
            raise dist.DistStoreError(
                f"Store timeout: other nodes did not answer within {seconds:g} s; missing keys: {', '.join(keys)}"
            )
        self.has_ranks = self.has_ranks and values is not None
        return values

    def add(self, key: str, amount: int) -> int:
        """Add to a counter, except to that of the exit barrier."""
        return 0 if key.startswith(TERMINAL) else int(self._store.add(key, amount))

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Wait for keys. In the exit barrier, wait for the outcome of the job, whatever the timeout."""
        if any(key.startswith(TERMINAL) for key in keys):
            self._await_outcome()
        else:
            self._store.wait(keys, *([] if timeout is None else [timeout]))

    def __getattr__(self, name: str) -> Any:
        """Pass on what only this kind of store has."""
        return getattr(object.__getattribute__(self, "_store"), name)


def _pass_on(name: str) -> Callable[..., Any]:
    def call(self: AgentStore, *args: Any, **kwargs: Any) -> Any:
        return getattr(self._store, name)(*args, **kwargs)

    return call


for _name, _member in vars(dist.Store).items():  # whatever this version of torch has
    if not _name.startswith("_") and _name not in vars(AgentStore):
        setattr(AgentStore, _name, _pass_on(_name) if callable(_member) else property(attrgetter(f"_store.{_name}")))
AgentStore.deleteKey, AgentStore.getNumKeys = AgentStore.delete_key, AgentStore.num_keys  # C++ uses these names
