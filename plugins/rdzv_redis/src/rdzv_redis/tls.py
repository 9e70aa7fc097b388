"""Connects with TLS, and explains why that failed. Import it only when it is needed: ``ssl`` is slow to load."""

from __future__ import annotations

import ssl
from contextlib import ExitStack, suppress
from time import monotonic

from rdzv_core.endpoint import Address
from rdzv_core.kit.dialling import dial

from .attempt import Obstacle
from .connection import Target
from .refusals import Then
from .stream import Stream

__all__ = ["connect", "explain", "is_spoken_at"]

_ADDRESS_MISMATCH = 64  # X509_V_ERR_IP_ADDRESS_MISMATCH
_PROBE_SECONDS = 1.0
_RECORDS = (b"\x16\x03", b"\x15\x03")  # how a handshake and an alert begin
_CLOSED = (ConnectionResetError, BrokenPipeError, ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)
_NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG")
_ABOUT_OUR_CERTIFICATE = ("CERTIFICATE", "UNKNOWN_CA", "DECRYPT_ERROR")
_CLIENT_FILES = "the options ssl_certfile and ssl_keyfile"


def connect(target: Target, address: Address, deadline: float) -> Stream:
    """Connect, and check the server's certificate.

    Sentinels and clusters often name their servers by IP address. The certificate of such a server may have the host
    of the endpoint instead.
    """
    context = target.read_certificates()
    try:
        try:
            secured = _shake_hands(context, address, address.host, deadline)
        except ssl.SSLCertVerificationError as error:
            if error.verify_code != _ADDRESS_MISMATCH or address in target.endpoint.addresses:
                raise
            secured = _shake_hands(context, address, target.endpoint.host, deadline)
    except ssl.SSLCertVerificationError as error:
        advice = f"this node does not trust the certificate of {address}: see the options ssl_ca_certs and "
        raise Obstacle(f"{advice}ssl_check_hostname. TLS said: {error}", Then.GIVE_UP) from error
    except _CLOSED as error:
        raise Obstacle(
            f"the server closed the connection during the TLS handshake ({error}). Redis does that when it has reached "
            "maxclients, a proxy if it has no server, and a port without TLS.",
            Then.RECONNECT,
        ) from error
    return Stream(secured, (ssl.SSLWantReadError, ssl.SSLWantWriteError))


def _shake_hands(context: ssl.SSLContext, address: Address, name: str, deadline: float) -> ssl.SSLSocket:
    with ExitStack() as unless_secured:
        plain = unless_secured.enter_context(dial(address.host, address.port, max(deadline - monotonic(), 0.001)))
        secured = context.wrap_socket(plain, server_hostname=name, do_handshake_on_connect=False)
        unless_secured.enter_context(secured)
        secured.settimeout(max(deadline - monotonic(), 0.001))
        try:
            secured.do_handshake()
        except TimeoutError as error:
            raise TimeoutError("timeout in the TLS handshake; if this port has no TLS, write redis://") from error
        unless_secured.pop_all()
    return secured


def explain(error: Exception, target: Target) -> Obstacle | None:
    """Explain a failure before the first answer. In TLS 1.3, a server refuses a client after the handshake."""
    reason = getattr(error, "reason", None) or ""
    if reason in _NOT_TLS:
        return Obstacle(f"this port does not speak TLS ({reason}). Check the port, or write redis://.", Then.GIVE_UP)
    if "ALERT" in reason and any(word in reason for word in _ABOUT_OUR_CERTIFICATE):
        what = f"refuses the client certificate '{target.ssl_certfile}'"
        what = what if target.ssl_certfile else "requires a client certificate"
        return Obstacle(f"the server {what}: see {_CLIENT_FILES}. It said: {reason}", Then.GIVE_UP)
    wanted = f"It may want {'another' if target.ssl_certfile else 'a'} client certificate: see {_CLIENT_FILES}."
    if "ALERT_HANDSHAKE_FAILURE" in reason:
        return Obstacle(f"the server refuses the TLS handshake ({reason}). {wanted}", Then.GIVE_UP)
    if isinstance(error, _CLOSED):
        said = f"the server closed the connection after the TLS handshake ({error})."
        return Obstacle(f"{said} {wanted} Or it has reached maxclients.", Then.RECONNECT)
    return None


def is_spoken_at(address: Address, deadline: float) -> bool:
    """Whether the server answers the first message of a TLS handshake with one of TLS."""
    first = ssl.MemoryBIO()
    session = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), first, server_hostname=address.host)
    with suppress(ssl.SSLWantReadError):
        session.do_handshake()
    seconds = min(max(deadline - monotonic(), 0.001) / 2, _PROBE_SECONDS)
    with suppress(OSError), dial(address.host, address.port, seconds) as probe:
        probe.sendall(first.read())
        return probe.recv(2) in _RECORDS
    return False
