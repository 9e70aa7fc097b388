"""The register on its way from one launcher to another, for those that cannot reach the store (rule 8)."""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Callable
from contextlib import suppress

from rdzv_core.errors import RendezvousStateError
from rdzv_engine.machine.register import Register
from rdzv_engine.node.orders import Message, PeerTold
from rdzv_engine.node.replica import Replica
from rdzv_engine.runtime.signed import SignedBackend
from rdzv_engine.wire import decode_register, encode_register


class RegisterSharing:
    """Packs this node's register, and unpacks those of others. Only the thread of the connections calls it.

    Args:
        replica: This node's register.
        signer: Has the key of the run; None if there is none.
        post: Takes what others have sent.
    """

    def __init__(self, replica: Replica, signer: SignedBackend | None, post: Callable[[Message], None]) -> None:
        self._replica = replica
        self._signer = signer
        self._post = post
        self._packed: tuple[Register | None, bytes] = None, b""
        self._last_taken = b""

    def pack(self) -> bytes:
        """Return the newest register that this node knows, in Base64; empty if there is none."""
        known = self._replica.known
        if known is not None and known is not self._packed[0]:
            with suppress(RendezvousStateError):
                data = encode_register(known)
                self._packed = known, b64encode(self._signer.sign_for_peer(data) if self._signer else data)
        return self._packed[1]

    def take(self, packed: bytes) -> None:
        """Pass a register on to the session, unless it is wrongly signed or cannot be read."""
        if packed in (self._last_taken, self._packed[1]):
            return  # rank 0 gets the same from all members
        self._last_taken = packed
        with suppress(ValueError, RendezvousStateError):
            sent = b64decode(packed)
            if data := self._signer.read_from_peer(sent) if self._signer else sent:
                self._post(PeerTold(decode_register(data)))
