"""Implements :mod:`rdzv_core.backend` with etcd's v3 API.

Each atomic step is one transaction, and each wait is a watch. etcd's leases last whole seconds, and at least one and a
half election timeouts (2 s by default), so TTLs are rounded up.
"""

from __future__ import annotations

import logging
import math
import secrets
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from time import monotonic
from typing import Any

from rdzv_core.backend import (
    HISTORY_LENGTH,
    CoordinationBackend,
    Finding,
    KeepAliveAnswer,
    Roster,
    Token,
    Unpicklable,
    live_run_error,
)
from rdzv_core.errors import RendezvousConnectionError, RendezvousStateError
from rdzv_core.kit.forks import PerProcess

from .examination import examine, examine_leases
from .gateway import (
    Compare,
    Delete,
    EtcdClosed,
    EtcdError,
    Gateway,
    KeyValue,
    Put,
    Range,
    RangeReply,
    Txn,
    Usage,
    prefix_end,
    seconds_of,
    whole_seconds,
)
from .keys import RunKeys
from .listening import Listening, Watcher
from .mirror import Mirror, UnreadableRecord
from .nodes import Nodes
from .options import ETCD_OPTIONS
from .register import Register, UnreadableRegister
from .retention import Retention
from .target import Target, target_of

logger = logging.getLogger("rdzv_core.etcd")

_MOST_DELETED = 60  # entries of the history, in one transaction


class EtcdV3RendezvousBackend(CoordinationBackend, Unpicklable):
    """One run on one cluster. Connects at the first call.

    Args:
        target: The cluster; see :func:`rdzv_etcd.target.target_of`.
        run_id: The run; any text that is not empty.

    Raises:
        ValueError: The run id is empty.
    """

    name = "etcd-v3"
    options = ETCD_OPTIONS

    def __init__(self, target: Target, run_id: str) -> None:
        self._run_id = run_id
        self._target = target
        self._last_entry: dict[bytes, bytes] = {}
        self._keys = RunKeys(run_id=run_id, prefix=target.key_prefix)
        self._gateway = Gateway(target.cluster)
        self._has_examined_leases = False
        watcher = Watcher(self._gateway)
        self._register = Register(self._gateway, self._keys, watcher)
        self._nodes = Nodes(self._gateway, self._keys)
        self._retention = Retention(self._gateway, self._keys)
        self._mirror = PerProcess(lambda: Mirror(self._keys))
        self._roster_news = PerProcess(
            lambda: Listening(self._gateway, "the roster", self._keys.roster, self._refresh_mirror, watcher)
        )

    @classmethod
    def connect(
        cls,
        endpoint: str,
        run_id: str,
        options: Mapping[str, Any] | None = None,
        *,
        environ: Mapping[str, str] | None = None,
    ) -> EtcdV3RendezvousBackend:
        """Create a backend from an endpoint and options.

        Raises:
            ValueError: Endpoint, options or run id are invalid.
        """
        return cls(target_of(endpoint, options or {}, environ or {}), run_id)

    @property
    def usage(self) -> Usage:
        """The requests and bytes of this backend so far."""
        return self._gateway.usage

    def __repr__(self) -> str:
        return f"<EtcdV3RendezvousBackend run {self._run_id!r} at {self._target}>"

    # -- level 1: the register

    def get_state(self) -> tuple[bytes, Token] | None:
        """Read the register. One request."""
        with self._translated():
            return self._register.read()

    def set_state(self, state: bytes, token: Token | None = None) -> tuple[bytes, Token, bool] | None:
        """Write the register if its token is ``token``. One request; one more for the first write of a run."""
        with self._translated():
            return self._register.write(state, token, self._retention.seconds)

    def wait_state(self, token: Token | None, timeout: float) -> tuple[bytes, Token] | None:
        """Block until the register's token differs. Sends no request while it waits."""
        with self._translated():
            return self._register.wait(token, timeout)

    def expires_in(self) -> float | None:
        """The seconds until the register expires. Two requests."""
        what = "read when the register expires"
        with self._translated():
            fence = self._gateway.range(what, Range(self._keys.fence))[0].only
            if fence is None:
                return None
            return self._gateway.time_to_live(what, fence.lease) if fence.lease else math.inf

    # -- level 2: keep-alives

    def announce(self, node_id: str, seq: int, record: bytes, ttl: float, *, lead: bool = True) -> KeepAliveAnswer:
        """Store the node's record. Two requests."""
        self._gateway.patience.ttl = ttl
        with self._translated():
            known, signs = self._nodes.announce(node_id, seq, record, ttl, lead)
        self._register.note_lease(signs)
        if not self._has_examined_leases:
            self._has_examined_leases = True
            for finding in examine_leases(self._target, self._gateway):
                logger.warning("run '%s': %s %s", self._run_id, finding.text, finding.advice)
        return self._nodes.answer(node_id, known, signs)

    def keep_alive(
        self, node_id: str, seq: int, ttl: float, *, lead: bool = True, keep: float = 0.0, group: str = ""
    ) -> KeepAliveAnswer:
        """Renew the node's record, and its lead. Two requests; sometimes two more for a leader."""
        with self._translated():
            known, signs = self._nodes.keep_alive(node_id, seq, ttl, lead)
            self._register.note_lease(signs)
            answer = self._nodes.answer(node_id, known, signs)
            if answer.leads and keep > 0:
                self._retention.keep(signs, keep, group)
        return answer

    def withdraw(self, node_id: str, seq: int, ttl: float, *, keep: float | None = None) -> None:
        """Remove the node's record and leave a tombstone. Two requests."""
        with self._translated():
            removed, signs = self._nodes.withdraw(node_id, seq, ttl)
            self._register.note_lease(signs)
            if removed and keep is not None:
                self._retention.expire(whole_seconds(keep), signs)

    # -- level 2: the roster

    def roster(self, seen: Hashable | None = None, timeout: float = 0.0) -> Roster | None:
        """Read the live records. The answer is always complete. Sends no request while it blocks."""
        end, mirror = monotonic() + timeout, self._mirror.get()
        with self._translated(), suppress(EtcdClosed):
            if seen is None or timeout <= 0:
                self._refresh_mirror(whole=seen is None)
                return None if mirror.version == seen else mirror.roster()
            while True:
                self._roster_news.get().begin()
                if mirror.version != seen:
                    return mirror.roster()
                changes = self._roster_news.get().next(end - monotonic())
                if changes:
                    mirror.hear(changes)
                elif changes is not None or monotonic() >= end:
                    return None
        return None

    def _refresh_mirror(self, *, whole: bool = False) -> int:
        """Update the mirror. Return the store's revision."""
        what, mirror, keys = "read the roster", self._mirror.get(), self._keys.roster
        if mirror.revision and not whole:
            found, revision = self._gateway.range(what, Range(*keys, changed_from=mirror.revision + 1))
            if mirror.update(found, revision):
                return revision
        found, revision = self._gateway.range(what, Range(*keys))
        mirror.replace(found, revision)
        return revision

    # -- level 2: pages, and the end

    def publish(self, group: str, pages: Sequence[bytes], keep: float) -> None:
        """Store the pages of ``group``. Two requests for some 60 pages."""
        with self._translated():
            self._retention.publish(group, pages, keep)

    def page(self, group: str, index: int) -> bytes | None:
        """Read one page. One request."""
        with self._translated():
            found, _ = self._gateway.range("read a page", Range(self._keys.page(group, index)))
        return None if found.only is None else found.only.value

    def remember(self, entry: bytes, keep: float) -> None:
        """Add an entry to the history. Three requests; one more if the history is long. All entries share a lease."""
        what, key = "write the history", self._keys.history + secrets.token_hex(8).encode()
        with self._translated():
            found, _ = self._gateway.range(what, Range.under(self._keys.history, keys_only=True))
            entries = _by_age(found)
            lease = self._lease_of(what, entries[-1]) if entries else 0
            if seconds_of(lease) != whole_seconds(keep) or not self._gateway.keep_alive(what, lease):
                lease = self._gateway.grant(what, whole_seconds(keep))
            if entry:
                self._gateway.txn(what, Txn([], then=[Put(key, bytes(entry), lease)]))
                self._last_entry = {bytes(entry): key}
            old = entries[: 1 - HISTORY_LENGTH]
            if old:
                self._gateway.txn(what, Txn([], then=[Delete(kv.key) for kv in old[:_MOST_DELETED]]))

    def _lease_of(self, what: str, entry: KeyValue) -> int:
        """etcd 3.7 leaves the lease out of an answer with ``keys_only``."""
        whole = entry if entry.lease else self._gateway.range(what, Range(entry.key))[0].only
        return whole.lease if whole else 0

    def replace_entry(self, old: bytes, new: bytes, keep: float) -> None:
        """Add an entry to the history, and delete another. One or two requests more than :meth:`remember`."""
        what = "write the history"
        with self._translated():
            outdated = self._find_entry(what, old) if old else None
            self.remember(new, keep)
            if outdated:
                self._gateway.txn(what, Txn([], then=[Delete(outdated)]))

    def _find_entry(self, what: str, entry: bytes) -> bytes | None:
        """Return its key. That needs no request if it is the last entry that this client has written."""
        if key := self._last_entry.get(entry):
            return key
        found, _ = self._gateway.range(what, Range.under(self._keys.history))
        return next((kv.key for kv in _by_age(found) if kv.value == entry), None)

    def history(self) -> tuple[bytes, ...]:
        """The entries of the history, oldest first. One request."""
        with self._translated():
            found, _ = self._gateway.range("read the history", Range.under(self._keys.history))
        return tuple(kv.value for kv in _by_age(found))

    def count(self) -> int:
        """How many nodes are alive. One request."""
        nodes = Range.under(self._keys.nodes, count_only=True)
        with self._translated():
            found, _ = self._gateway.range("count the nodes", nodes)
        return found.count

    def runs(self) -> tuple[str, ...]:
        """The runs under this prefix. One request, which reads the names of all keys there."""
        return self._run_ids(of_history=False)

    def remembered_runs(self) -> tuple[str, ...]:
        """The runs under this prefix that have a history. The same request as for :meth:`runs`."""
        return self._run_ids(of_history=True)

    def _run_ids(self, *, of_history: bool) -> tuple[str, ...]:
        with self._translated():
            found, _ = self._gateway.range("list the runs", Range.under(self._keys.all_runs, keys_only=True))
        keys = (kv.key for kv in found.kvs if self._keys.is_history(kv.key) == of_history)
        return tuple(sorted(set(map(self._keys.run_id_of, keys))))

    def examine(self, nodes: int) -> Iterable[Finding]:  # noqa: ARG002 - etcd has no limit of connections
        """What ``rdzv doctor`` says about the cluster, and the user's rights."""
        with self._translated():
            yield from examine(self._gateway, self._target)

    def forget(self) -> None:
        """Delete all keys of the run, unless nodes are alive. One request."""
        nodes, end = self._keys.nodes, prefix_end(self._keys.nodes)
        no_nodes = Compare(nodes, "CREATE", "EQUAL", 0, end)
        drop = Delete(self._keys.all, prefix_end(self._keys.all))
        with self._translated():
            reply = self._gateway.txn(
                "forget the run", Txn([no_nodes], then=[drop], otherwise=[Range(nodes, end, keys_only=True)])
            )
        if not reply.succeeded:
            alive = [self._keys.node_id_of(kv.key) for kv in reply.range(0).kvs]
            raise live_run_error(alive, run_id=self._run_id, backend=self.name)

    def close(self) -> None:
        """Close all connections, and wake blocked waits, which then return None."""
        self._gateway.close()

    @contextmanager
    def _translated(self) -> Iterator[None]:
        """Turn the client's errors into errors of the rendezvous."""
        about: dict[str, Any] = {"run_id": self._run_id, "backend": self.name}
        try:
            yield
        except EtcdError as error:
            raise RendezvousConnectionError(
                str(error), maybe_applied=error.maybe_applied, permanent=error.permanent, **about
            ) from error
        except UnreadableRegister:
            raise RendezvousStateError(
                f"The register of run {self._run_id!r} at etcd {self._target} (key "
                f"'{self._keys.register.decode()}') was not written by rdzv-etcd: its key 'run/fence' is missing or "
                "damaged. Delete the key, or choose another run id or key_prefix.",
                **about,
            ) from None
        except UnreadableRecord as record:
            raise RendezvousStateError(
                f"The key '{record}' at etcd {self._target} is among the records of run {self._run_id!r}, but was not "
                "written by rdzv-etcd. Delete it, or choose another run id or key_prefix.",
                **about,
            ) from None


def _by_age(found: RangeReply) -> list[KeyValue]:
    return sorted(found.kvs, key=lambda kv: kv.create_revision)
