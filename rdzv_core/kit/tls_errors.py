"""Explains why a connection with TLS failed, and whether a retry can help."""

from __future__ import annotations

import re
import ssl
from contextlib import suppress
from dataclasses import dataclass

from rdzv_core.kit.dialling import dial

__all__ = ["TlsFailure", "diagnose", "speaks_tls"]

_NOT_TLS = re.compile("wrong version number|record layer failure|packet length too long|unknown protocol")
# Matches reasons such as `tlsv13 alert certificate required` and `tlsv1 alert unknown ca`.
_CLIENT_CERTIFICATE_REFUSED = re.compile("alert.*(certificate|unknown ca|decrypt error)")
_CLOSED = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)
_TLS_BEGINNINGS = (b"\x16\x03", b"\x15\x03")  # the first two bytes of a handshake, and of an alert


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsFailure:
    """What went wrong with TLS.

    Attributes:
        reason: The cause and what to do, to follow the server's name and a colon. It has no final full stop.
        permanent: A setting is wrong, so a retry is useless. The server has not acted on any request.
    """

    reason: str
    permanent: bool


def diagnose(
    error: BaseException, *, ca: str = "the option ca_cert", cert: str = "the option ssl_cert", plain: str = "http://"
) -> TlsFailure | None:
    """Explain an error of a handshake, or of the first read after it.

    With TLS 1.3, a client learns only at its first read that the server has refused its certificate.

    Args:
        error: An ``ssl.SSLError``, or an error that a library raised because of one.
        ca: Where the user sets the authorities to trust.
        cert: Where the user sets the client's certificate.
        plain: The scheme of an endpoint without TLS.

    Returns:
        None if the error has nothing to do with TLS.
    """
    cause = _ssl_error_in(error)
    if cause is None:
        return None
    detail = _plain_reason(cause)

    # A setting is wrong, so a retry cannot help.
    if isinstance(cause, ssl.SSLCertVerificationError):
        problem = getattr(cause, "verify_message", detail).rstrip(".")
        return TlsFailure(reason=f"its certificate is not accepted: {problem} (check {ca})", permanent=True)
    if _NOT_TLS.search(detail):
        return TlsFailure(reason=f"it does not speak TLS; check the port, or write {plain}", permanent=True)
    if _CLIENT_CERTIFICATE_REFUSED.search(detail):
        reason = f"it requires a client certificate that is valid and that it trusts ({detail}). Check {cert}"
        return TlsFailure(reason=reason, permanent=True)
    if "alert handshake failure" in detail:
        reason = f"it refuses the TLS handshake ({detail}). If it requires a client certificate, check {cert}"
        return TlsFailure(reason=reason, permanent=True)

    # These can also come from the network, or from a server that restarts.
    if isinstance(cause, _CLOSED) or "eof" in detail:
        return TlsFailure(reason=f"it closed the connection; if it does not speak TLS, write {plain}", permanent=False)
    return TlsFailure(reason=f"TLS failed: {detail}", permanent=False)


def _plain_reason(error: ssl.SSLError) -> str:
    """Return OpenSSL's reason in plain words: ``WRONG_VERSION_NUMBER`` becomes ``wrong version number``."""
    text = str(getattr(error, "reason", None) or error)
    text = re.sub(r"\s*\(_ssl\.c:\d+\)", "", text)
    return text.replace("_", " ").lower()


def speaks_tls(host: str, port: int, seconds: float) -> bool:
    """Return whether a server answers a TLS handshake within ``seconds``.

    Use it to find out why a server closes connections without TLS.
    """
    # Begin a handshake in memory, only to get its first message.
    client_hello = ssl.MemoryBIO()
    session = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), client_hello, server_hostname=host)
    with suppress(ssl.SSLWantReadError):  # it has written that message, and waits for the answer
        session.do_handshake()

    # Half of the time is for connecting, and half for the answer.
    with suppress(OSError), dial(host, port, seconds / 2) as probe:
        probe.sendall(client_hello.read())
        return probe.recv(2) in _TLS_BEGINNINGS
    return False


def _ssl_error_in(error: BaseException | None) -> ssl.SSLError | None:
    """Return the first failure of TLS in the chain of an error's causes."""
    seen = set()  # the chain may be a circle
    while error is not None and id(error) not in seen:
        is_only_waiting = isinstance(error, ssl.SSLWantReadError | ssl.SSLWantWriteError)
        if isinstance(error, ssl.SSLError) and not is_only_waiting:
            return error
        seen.add(id(error))
        error = error.__cause__ or error.__context__
    return None
