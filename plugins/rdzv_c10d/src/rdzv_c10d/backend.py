"""The backend over a store that the user has: a coordination backend over a TCPStore, else one register.

A c10d store compares contents, not versions. A stale token would win again once the old bytes are back, and two nodes
that write the same bytes would both be told that they won. So each stored value begins with a random word that is new
with each write, and the whole value is the token.

The backend over a TCPStore is in :mod:`.coordination`.
"""

from __future__ import annotations

import secrets
from typing import Any, cast

from rdzv_core.backend import RendezvousBackend, Token, Unpicklable
from rdzv_core.errors import RendezvousConnectionError, RendezvousStateError

from .commands import check_size, compare_and_set, peek
from .coordination import C10dCoordinationBackend
from .keys import RunKeys
from .options import C10D_OPTIONS
from .source import is_cloneable

# A stored value is: the prefix of the format, the random word, a space, and the state.
_FORMAT_PREFIX = b"rdzv1 "
_WORD_LENGTH = 16
_HEADER_LENGTH = len(_FORMAT_PREFIX) + _WORD_LENGTH + 1


class C10dRendezvousBackend(RendezvousBackend, Unpicklable):
    """One run in a c10d store.

    For a TCPStore, or a PrefixStore of one, you get a :class:`rdzv_core.backend.CoordinationBackend` instead.
    It waits where this one is polled.

    Args:
        store: Any ``torch.distributed.Store``. It must outlive the backend.
        run_id: The run; not empty.

    Raises:
        ValueError: The run id is empty.
    """

    name = "c10d"
    """Its name in our registry. Under torchrun it is ``rdzv-c10d``."""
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
            raise self._connection_error("read the register", error, maybe_applied=False) from error
        if stored is None:
            return None
        return self._decode(stored), stored

    def set_state(self, state: bytes, token: Token | None = None) -> tuple[bytes, Token, bool] | None:
        """Write the register if it still carries ``token``. One round trip.

        Returns:
            The state that is stored now, its token, and whether this call wrote it. None if the register is empty.
        """
        # A token of another format cannot match the stored one. Answer as if another node had written first.
        has_our_format = isinstance(token, bytes) and token.startswith(_FORMAT_PREFIX)
        if token is not None and not has_our_format:
            current = self.get_state()
            return None if current is None else (*current, False)

        word = secrets.token_hex(_WORD_LENGTH // 2).encode()  # each random byte gives two characters
        value = _FORMAT_PREFIX + word + b" " + bytes(state)
        check_size(value, f"The register of run {self._run_id!r}")
        expected = cast("bytes | None", token)  # the token is the whole stored value
        try:
            stored, written = compare_and_set(self._store, self._key, expected, value)
        except (RuntimeError, ValueError, TimeoutError) as error:
            raise self._connection_error("write the register", error, maybe_applied=True) from error
        if stored is None:
            return None
        return self._decode(stored), stored, written

    def _decode(self, stored: bytes) -> bytes:
        """Return the state in a stored value."""
        separator = stored[_HEADER_LENGTH - 1 : _HEADER_LENGTH]
        if not stored.startswith(_FORMAT_PREFIX) or separator != b" ":
            raise RendezvousStateError(
                f"The key '{self._key}' was not written by rdzv-c10d; it begins with {stored[:16]!r}. Another program "
                "uses this store: choose another store or run id.",
                run_id=self._run_id,
                backend=self.name,
            )
        return stored[_HEADER_LENGTH:]

    def _connection_error(self, what: str, error: Exception, *, maybe_applied: bool) -> RendezvousConnectionError:
        first_line = str(error).partition("\n")[0]
        return RendezvousConnectionError(
            f"Could not {what} of run {self._run_id!r} in the {type(self._store).__name__}: {first_line}. The process "
            "that hosts the store may have ended.",
            maybe_applied=maybe_applied,
            run_id=self._run_id,
            backend=self.name,
        )


C10dRendezvousBackend.register(C10dCoordinationBackend)  # what the constructor returns is an instance of it
