"""Explains why a connection with TLS failed, and whether a retry can help."""

from __future__ import annotations

import re
import ssl
from contextlib import suppress
from dataclasses import dataclass

from rdzv_core.kit.dialling import dial

__all__ = ["TlsFailure", "diagnose", "speaks_tls"]

_NOT_TLS = re.compile("wrong version number|record layer failure|packet length too long|unknown protocol")
_ABOUT_OURS = re.compile("alert.*(certificate|unknown ca|decrypt error)")
_CLOSED = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)
_RECORDS = (b"\x16\x03", b"\x15\x03")  # how a handshake and an alert begin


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
    """Explain an error of a handshake, or of the first read: in TLS 1.3 a server refuses a client only then.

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
    said = re.sub(r"\s*\(_ssl\.c:\d+\)", "", str(getattr(cause, "reason", None) or cause)).replace("_", " ").lower()
    if isinstance(cause, ssl.SSLCertVerificationError):
        reason = f"its certificate is not accepted: {getattr(cause, 'verify_message', said).rstrip('.')} (check {ca})"
    elif _NOT_TLS.search(said):
        reason = f"it does not speak TLS; check the port, or write {plain}"
    elif _ABOUT_OURS.search(said):
        reason = f"it requires a client certificate that is valid and that it trusts ({said}). Check {cert}"
    elif "alert handshake failure" in said:
        reason = f"it refuses the TLS handshake ({said}). If it requires a client certificate, check {cert}"
    elif isinstance(cause, _CLOSED) or "eof" in said:
        return TlsFailure(reason=f"it closed the connection; if it does not speak TLS, write {plain}", permanent=False)
    else:
        return TlsFailure(reason=f"TLS failed: {said}", permanent=False)
    return TlsFailure(reason=reason, permanent=True)


def speaks_tls(host: str, port: int, seconds: float) -> bool:
    """Return whether a server answers a TLS handshake within ``seconds``. Ask when it drops plain connections."""
    first = ssl.MemoryBIO()
    session = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), first, server_hostname=host)
    with suppress(ssl.SSLWantReadError):
        session.do_handshake()
    with suppress(OSError), dial(host, port, seconds / 2) as probe:
        probe.sendall(first.read())
        return probe.recv(2) in _RECORDS
    return False


def _ssl_error_in(error: BaseException | None) -> ssl.SSLError | None:
    seen = set()
    while error is not None and id(error) not in seen:
        if isinstance(error, ssl.SSLError) and not isinstance(error, ssl.SSLWantReadError | ssl.SSLWantWriteError):
            return error
        seen.add(id(error))
        error = error.__cause__ or error.__context__
    return None
