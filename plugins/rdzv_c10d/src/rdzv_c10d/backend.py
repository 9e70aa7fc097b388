"""The backend over a store that the user has: a coordination backend over a TCPStore, else one register.

A c10d store compares contents, not versions. A stale token would win again once the old bytes are back, and two nodes
that write the same bytes would both be told that they won. So each stored value begins with a random word that is new
with each write, and the whole value is the token.
"""

from __future__ import annotations

import secrets
from typing import Any

from rdzv_core.backend import RendezvousBackend, Token, Unpicklable
from rdzv_core.errors import RendezvousConnectionError, RendezvousStateError

from .coordination import C10dCoordinationBackend
from .keys import RunKeys
from .options import C10D_OPTIONS
from .source import is_cloneable
from .stores import check_size, compare_and_set, peek

_FORM = b"rdzv1 "
_WORD = 16
_HEAD = len(_FORM) + _WORD + 1


class C10dRendezvousBackend(RendezvousBackend, Unpicklable):
    """One run in a c10d store.

    For a TCPStore, or a PrefixStore of one, you get a :class:`rdzv_c10d.coordination.C10dCoordinationBackend` instead.
    It waits where this one is polled.

    Args:
        store: Any ``torch.distributed.Store``. It must outlive the backend.
        run_id: The run; not empty.

    Raises:
        ValueError: The run id is empty.
    """

    name = "c10d"
    options = C10D_OPTIONS

    def __new__(cls, store: Any = None, run_id: str = "", *_: Any, **__: Any) -> Any:
        """Choose the class that fits the store. A subclass stays what it is."""
        if cls is C10dRendezvousBackend and is_cloneable(store):
            return C10dCoordinationBackend(store, run_id)
        return super().__new__(cls)

    def __init__(self, store: Any, run_id: str) -> None:
        self._store = store
        self._run_id = run_id
        self._key = RunKeys(run_id).register

    def __repr__(self) -> str:
        return f"<C10dRendezvousBackend run {self._run_id!r} in a {type(self._store).__name__}>"

    def get_state(self) -> tuple[bytes, Token] | None:
        """Read the register. One round trip; never waits."""
        try:
            stored = peek(self._store, self._key)
        except (RuntimeError, ValueError, TimeoutError) as error:
            raise self._broken("read the register", error, maybe_applied=False) from error
        return None if stored is None else self._read(stored)

    def set_state(self, state: bytes, token: Token | None = None) -> tuple[bytes, Token, bool] | None:
        """Write the register if it still carries ``token``. One round trip."""
        if token is not None and not (isinstance(token, bytes) and token.startswith(_FORM)):
            held = self.get_state()  # a foreign token is a lost race
            return None if held is None else (*held, False)
        word = secrets.token_hex(_WORD // 2).encode()
        value = check_size(_FORM + word + b" " + bytes(state), f"The register of run {self._run_id!r}")
        try:
            stored, written = compare_and_set(self._store, self._key, token, value)
        except (RuntimeError, ValueError, TimeoutError) as error:
            raise self._broken("write the register", error, maybe_applied=True) from error
        return None if stored is None else (*self._read(stored), written)

    def _read(self, stored: bytes) -> tuple[bytes, Token]:
        if not stored.startswith(_FORM) or stored[_HEAD - 1 : _HEAD] != b" ":
            raise RendezvousStateError(
                f"The key '{self._key}' was not written by rdzv-c10d; it begins with {stored[:16]!r}. Another program "
                "uses this store: choose another store or run id.",
                run_id=self._run_id,
                backend=self.name,
            )
        return stored[_HEAD:], stored

    def _broken(self, what: str, error: Exception, *, maybe_applied: bool) -> RendezvousConnectionError:
        first_line = str(error).partition("\n")[0]
        return RendezvousConnectionError(
            f"Could not {what} of run {self._run_id!r} in the {type(self._store).__name__}: {first_line}. The process "
            "that hosts the store may have ended.",
            maybe_applied=maybe_applied,
            run_id=self._run_id,
            backend=self.name,
        )


C10dRendezvousBackend.register(C10dCoordinationBackend)  # what the constructor returns is an instance of it
