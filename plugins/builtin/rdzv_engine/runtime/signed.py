"""Signs what nodes store: without the key, write access to the store is not enough to take part in a run."""

from __future__ import annotations

import hmac
import logging
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import replace

from rdzv_core.backend import (
    Audience,
    CoordinationBackend,
    Finding,
    KeepAliveAnswer,
    Roster,
    RosterEntry,
    Token,
    Unpicklable,
)
from rdzv_core.errors import RendezvousStateError, visible
from rdzv_core.text import count_nodes
from rdzv_engine.wire import SIGNATURE_LENGTH, mark_wrongly_signed

logger = logging.getLogger("rdzv_core.dynamic")

ENTRY = "an entry of the history"


class SignedBackend(Unpicklable, CoordinationBackend):
    """Wraps a backend: all that is stored begins with a signature, made with a key that all nodes of the run have.

    A signature covers the run, the node or round, and the bytes, so none can be used again elsewhere.
    """

    def __init__(self, backend: CoordinationBackend, run_id: str, key: str) -> None:
        self._backend = backend
        self._run_id = run_id
        self._key = key.encode()
        self._refused: set[str] = set()
        """What was passed over, to say so once."""
        self._is_ours: dict[str, bool] = {}
        """By node: whether its record, as last read, was signed with our key."""
        self._owns_register = False
        """The same of the register."""

    @property
    def unsigned(self) -> CoordinationBackend:
        """The other backend."""
        return self._backend

    @property
    def name(self) -> str:
        """The name of the other backend."""
        return str(self._backend.name)

    @property
    def doubt(self) -> str:
        """A sentence for the error of a join that timed out, if nodes were ignored for their signature; else empty."""
        ignored = sum(what.startswith("node ") for what in tuple(self._refused))
        if not ignored:
            return ""
        return f"Ignored {count_nodes(ignored)} with another run_key, or none. Give all nodes the same RDZV_RUN_KEY."

    @property
    def has_refused_entries(self) -> bool:
        """The history had entries with a different run key, or with none."""
        return ENTRY in self._refused

    def _signature(self, of: str, data: bytes) -> bytes:
        about = "".join(f"{len(part)}:{part}" for part in (self._run_id, of)).encode()
        return hmac.digest(self._key, about + data, "sha256")[:SIGNATURE_LENGTH]

    def _sign(self, of: str, data: bytes) -> bytes:
        return self._signature(of, data) + data

    def _read(self, of: str, signed: bytes) -> bytes | None:
        """The value without its signature; None, with a warning, if that is missing or wrong."""
        data = signed[SIGNATURE_LENGTH:]
        if hmac.compare_digest(signed[:SIGNATURE_LENGTH], self._signature(of, data)):
            return data
        if of not in self._refused:
            self._refused.add(of)
            level = logging.DEBUG if of == ENTRY else logging.WARNING  # the history outlasts each job and its key
            logger.log(
                level, "run '%s': ignored %s, which was not signed with this run's key", self._run_id, visible(of)
            )
        return None

    def sign_for_peer(self, data: bytes) -> bytes:
        """Sign what this node sends to another."""
        return self._sign("a message of another node", data)

    def read_from_peer(self, signed: bytes) -> bytes | None:
        """Return what another node has sent; None if it is wrongly signed."""
        return self._read("a message of another node", signed)

    # --- the register

    def _read_register(self, held: tuple[bytes, Token]) -> tuple[bytes, Token]:
        """One that is wrongly signed cannot be decoded. But its token is known, so nobody reads it in a loop."""
        state = self._read("the register", held[0])
        self._owns_register = state is not None
        return state or mark_wrongly_signed(held[0]), held[1]

    def get_state(self) -> tuple[bytes, Token] | None:
        """Read the register."""
        held = self._backend.get_state()
        return None if held is None else self._read_register(held)

    def set_state(self, state: bytes, token: Token | None = None) -> tuple[bytes, Token, bool] | None:
        """Write the register."""
        answer = self._backend.set_state(self._sign("the register", state), token)
        return None if answer is None else (*self._read_register(answer[:2]), answer[2])

    def set_state_for(self, state: bytes, token: Token | None, audience: Audience) -> tuple[bytes, Token, bool] | None:
        """Write the register of a new round."""
        answer = self._backend.set_state_for(self._sign("the register", state), token, audience)
        return None if answer is None else (*self._read_register(answer[:2]), answer[2])

    def wait_state(self, token: Token | None, timeout: float) -> tuple[bytes, Token] | None:
        """Wait for a register with another token."""
        held = self._backend.wait_state(token, timeout)
        return None if held is None else self._read_register(held)

    # --- the nodes

    def announce(self, node_id: str, seq: int, record: bytes, ttl: float, *, lead: bool = True) -> KeepAliveAnswer:
        """Store the record of a node."""
        return self._backend.announce(node_id, seq, self._sign(f"node {node_id}", record), ttl, lead=lead)

    def keep_alive(
        self, node_id: str, seq: int, ttl: float, *, lead: bool = True, keep: float = 0.0, group: str = ""
    ) -> KeepAliveAnswer:
        """Renew the record of a node."""
        return self._backend.keep_alive(node_id, seq, ttl, lead=lead, keep=keep, group=group)

    def withdraw(self, node_id: str, seq: int, ttl: float, *, keep: float | None = None) -> None:
        """Remove the record of a node."""
        self._backend.withdraw(node_id, seq, ttl, keep=keep)

    def roster(self, seen: Hashable | None = None, timeout: float = 0.0) -> Roster | None:
        """Read the records, without those that are wrongly signed.

        Raises:
            RendezvousStateError: That is most of them, and no register has this node's key. So it is this node that
                has the wrong key, and must not lead.
        """
        roster = self._backend.roster(seen, timeout)
        if roster is None:
            return None
        known = {} if roster.base is None else {n: ours for n, ours in self._is_ours.items() if n not in roster.gone}
        entries: list[RosterEntry] = []
        for entry in roster.records:
            record = self._read(f"node {entry.node_id}", entry.record)
            known[entry.node_id] = record is not None
            if record is not None:
                entries.append(replace(entry, record=record))
        self._is_ours = known
        strangers = len(known) - sum(known.values())
        if strangers > len(known) / 2 and not self._owns_register:
            raise RendezvousStateError(
                f"{strangers} of {len(known)} nodes of run '{self._run_id}' have another run_key than this node, or "
                f"none. Give all nodes the same RDZV_RUN_KEY."
            )
        return replace(roster, records=tuple(entries))

    # --- pages, and the end

    def publish(self, group: str, pages: Sequence[bytes], keep: float) -> None:
        """Store the pages of a group."""
        signed = [self._sign(f"page {index} of round {group}", page) for index, page in enumerate(pages)]
        self._backend.publish(group, signed, keep)

    def page(self, group: str, index: int) -> bytes | None:
        """Read a page. One that is wrongly signed is missing."""
        page = self._backend.page(group, index)
        return None if page is None else self._read(f"page {index} of round {group}", page)

    def remember(self, entry: bytes, keep: float) -> None:
        """Add an entry to the history."""
        self._backend.remember(self._sign(ENTRY, entry) if entry else b"", keep)

    def replace_entry(self, old: bytes, new: bytes, keep: float) -> None:
        """Add an entry to the history, and delete another."""
        self._backend.replace_entry(self._sign(ENTRY, old), self._sign(ENTRY, new), keep)

    def history(self) -> tuple[bytes, ...]:
        """The history, without entries that are wrongly signed."""
        entries = (self._read(ENTRY, entry) for entry in self._backend.history())
        return tuple(entry for entry in entries if entry is not None)

    def count(self) -> int:
        """How many nodes are alive, signed or not."""
        return self._backend.count()

    def runs(self) -> tuple[str, ...] | None:
        """The runs in the store, signed or not."""
        return self._backend.runs()

    def remembered_runs(self) -> tuple[str, ...] | None:
        """The runs with a history, signed or not."""
        return self._backend.remembered_runs()

    def expires_in(self) -> float | None:
        """The seconds until the register expires."""
        return self._backend.expires_in()

    def examine(self, nodes: int) -> Iterable[Finding]:
        """What the other backend finds."""
        return self._backend.examine(nodes)

    def after_leaving(self) -> None:
        """Let the other backend clean up."""
        self._backend.after_leaving()

    def forget(self) -> None:
        """Delete all keys of the run."""
        self._backend.forget()

    def close(self) -> None:
        """Close the other backend."""
        self._backend.close()
