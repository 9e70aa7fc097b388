"""TLS for torch's ``TCPStore``, with keys that are derived from the run key. torch has it since 2.16.

Each round has a new store, with a pre-shared key (PSK) of its own. If the user sets torch's variables
``TORCH_TCPSTORE_TLS_*``, those apply instead.
"""

from __future__ import annotations

import hmac
import logging
import os
import re
import socket
import struct
import sys
from collections.abc import Mapping
from typing import Any

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.text import read_secret_file

__all__ = ["StoreTLS", "check_store", "describe_refusal", "greet_store", "run_key", "wants_tls"]

logger = logging.getLogger(__name__)

_VARIABLE_PREFIX = "TORCH_TCPSTORE_TLS_"
_PSK_VARIABLE = f"{_VARIABLE_PREFIX}PSK"
_DERIVED_PREFIX = "rdzv-derived-"
"""Begins each derived key. It tells our value of the variable from a user's, also in a child process."""

_COUNT_KEYS = struct.pack("=BIB", 0, 0x3C85F7CE, 7)
"""A client's greeting and ``num_keys()``, which every TCPStore without TLS answers with eight bytes."""
_COUNT_SIZE = 8
"""The size of that answer."""
_REFUSAL = b"RSL\x7f"
"""What a TCPStore with TLS answers."""

# As in torch's errors, so that describe_refusal() explains those and ours alike.
_REQUIRES_TLS = "Server requires TLS"
_HAS_NO_TLS = "TLS alert protocol version"


class StoreTLS:
    """The keys for the stores of one node.

    Args:
        key: The run key, if there is one.
        mode: The option ``store_tls``.
    """

    def __init__(self, key: str | None = None, mode: str = "auto") -> None:
        self._key = key if mode != "off" else None
        is_required_by_torch = bool(self._key) and os.getenv(f"{_VARIABLE_PREFIX}REQUIRE") == "1"
        self.is_required = mode == "required" or is_required_by_torch
        """Whether a store without TLS is an error."""
        self._has_warned = False
        self._exported = ""

    @property
    def is_offered(self) -> bool:
        """Whether this node can use derived keys. It does not if the user has set up torch's TLS."""
        return bool(self._key) and torch_has_tls() and not _variables_set_by_user()

    def secured(self, *purpose: str) -> dict[str, str]:
        """The arguments of a ``TCPStore`` with TLS. Each ``purpose`` has a different key."""
        assert self._key
        # With the length before each part, no two purposes have the same label.
        label = "".join(f"{len(part)}:{part}" for part in ("rdzv-core TCPStore", *purpose))
        return {"tls_psk": _DERIVED_PREFIX + hkdf(self._key.encode(), label.encode()).hex()}

    def unsecured(self) -> dict[str, str]:
        """The arguments of a ``TCPStore`` without a derived key: it must not take that of an earlier round."""
        if torch_has_tls() and not _variables_set_by_user():
            return {"tls_psk": ""}  # without the argument, torch takes the key in the environment
        return {}

    def do_without(self, store: str, cause: str = "") -> None:
        """Accept that a store has no TLS with a derived key. If the user has given a run key, warn once.

        Args:
            store: What the message calls the store.
            cause: Why it has no TLS. If this node itself cannot use TLS, the message says that instead.

        Raises:
            RendezvousConnectionError: TLS is required.
        """
        if not self._key and not self.is_required:
            return  # nobody has asked for TLS

        if not torch_has_tls():
            cause = f"this node has torch {_torch_version()}, and TLS needs 2.16 on Linux"
        elif _variables_set_by_user():
            return  # the store has TLS, with the user's settings
        elif not self._key:
            cause = "this node has no run key (RDZV_RUN_KEY_FILE)"

        if self.is_required:
            refusal = RendezvousConnectionError(f"TLS is required, but {store} has none: {cause}.", permanent=True)
            refusal.is_final = True
            raise refusal
        if not self._has_warned:
            self._has_warned = True
            logger.warning("Anyone who can reach %s can read and write it, since it has no TLS: %s.", store, cause)

    def export(self, arguments: Mapping[str, str]) -> None:
        """Put the key of ``arguments`` into the environment, where torch finds it in workers. Remove the last one."""
        if self._exported and os.getenv(_PSK_VARIABLE) == self._exported:  # else the value is not ours
            os.environ.pop(_PSK_VARIABLE, None)

        self._exported = arguments.get("tls_psk", "")
        if self._exported:
            os.environ[_PSK_VARIABLE] = self._exported


def run_key(values: Mapping[str, Any]) -> str | None:
    """The secret of a run, from the options of its handler.

    Raises:
        ValueError: Its file cannot be read, or is empty.
    """
    key: str | None = values["run_key"]
    path = values["run_key_file"]
    if path and not key:
        return read_secret_file("run_key_file", path)
    return key


def hkdf(secret: bytes, label: bytes) -> bytes:
    """Derive 32 bytes with HKDF-SHA256 (RFC 5869), without salt."""
    extracted = hmac.digest(bytes(32), secret, "sha256")
    return hmac.digest(extracted, label + b"\x01", "sha256")  # the first block of the step "expand"


def greet_store(connection: socket.socket) -> bytes:
    """Send a request that each TCPStore answers, with TLS or without. Return the answer; empty if it closes.

    Raises:
        OSError: The connection broke, or timed out.
    """
    connection.sendall(_COUNT_KEYS)
    return connection.recv(64)


def check_store(connection: socket.socket, arguments: Mapping[str, str]) -> None:
    """Check that the store at a new connection and a client with these ``TCPStore`` arguments agree about TLS.

    If they disagree and one side has a torch before 2.16, torch's client retries for its whole timeout, and does not
    say why.

    Raises:
        RuntimeError: A client with these arguments would be refused; see :func:`describe_refusal`. Or the answer is
            that of another program.
    """
    client_uses_tls = _would_use_tls(arguments)
    try:
        answer = greet_store(connection)
    except OSError:
        return  # without an answer nothing is known, so let torch's client try

    if len(answer) > _COUNT_SIZE:  # no TCPStore has so long an answer
        raise RuntimeError("ping failed: the program there is not a TCPStore")

    store_uses_tls = answer == _REFUSAL
    if store_uses_tls and not client_uses_tls:
        raise RuntimeError(_REQUIRES_TLS)

    store_is_plain = len(answer) == _COUNT_SIZE
    if store_is_plain and client_uses_tls:
        raise RuntimeError(_HAS_NO_TLS)


def _would_use_tls(arguments: Mapping[str, str]) -> bool:
    """Whether a client with these ``TCPStore`` arguments uses TLS: with a derived key, or with the user's settings."""
    if not torch_has_tls():
        return False
    return bool(arguments.get("tls_psk") or _variables_set_by_user())


def wants_tls(error: Exception) -> bool:
    """Whether a store has refused a client because it came without TLS."""
    return _REQUIRES_TLS in str(error)


def describe_refusal(error: Exception) -> str | None:
    """Explain the error of a client whose TLS settings do not match those of the store; None for other errors."""
    if wants_tls(error):
        lack = "no key for it" if torch_has_tls() else f"torch {_torch_version()}; TLS needs 2.16"
        return f"the store uses TLS, but the node has {lack}"
    if "TLS" not in str(error):
        return None

    # torch's errors quote OpenSSL, and have no type or code that tells these cases apart.
    source = ", ".join(_variables_set_by_user()) or "its run key"
    if "protocol version" in str(error):  # the store's answer was not TLS
        return f"the node uses TLS ({source}), but the store does not"
    if re.search("alert|certificate verify", str(error)):  # both sides speak TLS, but the handshake has failed
        return f"the store does not accept the node's key for TLS ({source})"
    return None


def torch_has_tls() -> bool:
    """Whether the installed torch has a ``TCPStore`` with TLS. Does not import it."""
    store_class = getattr(sys.modules.get("torch.distributed"), "TCPStore", None)
    if store_class is not None:
        # torch is imported, so ask the class itself: a nightly build's version does not tell.
        has_arguments = "tls_psk" in (store_class.__doc__ or "")
    else:
        numbers = re.findall(r"\d+", _torch_version())
        has_arguments = tuple(map(int, numbers[:2])) >= (2, 16)
    return has_arguments and sys.platform == "linux"


def _torch_version() -> str:
    from importlib.metadata import PackageNotFoundError, version

    try:
        return version("torch")
    except PackageNotFoundError:
        return "(not installed)"


def _variables_set_by_user() -> list[str]:
    """Return the names of torch's variables for TLS that are set, except to a key that we have exported."""
    names = []
    for suffix in ("PSK", "PSK_FILE", "CERT", "KEY", "CA"):
        name = f"{_VARIABLE_PREFIX}{suffix}"
        value = os.getenv(name)
        if value and not value.startswith(_DERIVED_PREFIX):
            names.append(name)
    return names
