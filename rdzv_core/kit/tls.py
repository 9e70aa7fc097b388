"""Builds the TLS context of a client from the files that its options name."""

from __future__ import annotations

import codecs
import os
import re
import ssl
import tempfile
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from rdzv_core.text import read_file, show

__all__ = ["client_context"]

_LONGEST_FILE = 8 * 2**20  # a bundle of all public authorities has 0.2 MiB
# Captures the label and the body of `-----BEGIN LABEL----- body -----END LABEL-----`.
_PEM_BLOCK = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \1-----", re.DOTALL)
_DER_CERTIFICATE = re.compile(rb"\x30\x82..\x30[\x81\x82]", re.DOTALL)  # a sequence that starts with a long sequence
_KEY_MISMATCHES = {"KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"}  # OpenSSL's reasons


class _TlsSocket(ssl.SSLSocket):
    """Closes itself: some Pythons leave it open if the server resets the connection just before ``wrap_socket``."""

    def __del__(self) -> None:
        self.close()


def client_context(
    *,
    ca: str | Path | bytes | None = None,
    cert: str | Path | bytes | None = None,
    key: str | Path | bytes | None = None,
    check_hostname: bool = True,
    options: tuple[str, str, str] = ("ca_cert", "ssl_cert", "ssl_cert_key"),
) -> ssl.SSLContext:
    """Return a context that verifies the server. It reads the files now, and never asks for a pass phrase.

    Each file is given as a path, or as its content in ``bytes``. It is PEM, with any line ends, indentation or byte
    order mark. A certificate may also be DER.

    Args:
        ca: The only authorities to trust. Default: those of the system.
        cert: The client's certificate, followed by its intermediates.
        key: The private key of ``cert``. Default: the key in the file ``cert``.
        check_hostname: Whether the server's certificate must name the host.
        options: The names of the options for ``ca``, ``cert`` and ``key``, for errors.

    Raises:
        ValueError: A file cannot be used. The message names the option and the file.
    """
    ca_option, cert_option, key_option = options
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.sslsocket_class = _TlsSocket
    context.check_hostname = check_hostname
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the given authority may be an intermediate one

    if ca is None:
        context.load_default_certs()
    else:
        _load_authorities(context, _read(ca_option, ca))

    if cert is None:
        if key is not None:
            raise ValueError(f"The option '{key_option}' needs '{cert_option}' with it; only the key is given.")
        return context

    cert_file = _read(cert_option, cert)
    if key is None:
        if cert_file.certificates and not cert_file.key:  # a file without certificates gets another error below
            raise ValueError(f"{cert_file} has no private key. Set '{key_option}' too.")
        key_file = cert_file
    else:
        key_file = _read(key_option, key)
    _load_client_certificate(context, cert_file, key_file)
    return context


@dataclass(frozen=True, slots=True, kw_only=True)
class _File:
    """The certificates and the key of a file, as PEM that OpenSSL reads."""

    option: str
    name: str
    certificates: str
    key: str = field(repr=False)
    is_encrypted: bool

    def __str__(self) -> str:
        return f"Option '{self.option}': {self.name}"


def _read(option: str, source: str | Path | bytes) -> _File:
    """Read the file that an option names, or the content that it has in ``bytes``."""
    if isinstance(source, bytes):
        name = "its value"
        data = source
    else:
        # Refuse PEM text that is given as a path. The error about a missing file would print it, even a private key.
        if "-----BEGIN" in str(source):
            raise ValueError(f"Option '{option}' takes the path of a file, not its content.")
        name = show(str(source))
        data = read_file(option, source, _LONGEST_FILE)
    if not data.strip():
        raise ValueError(f"Option '{option}': {name} is empty.")

    certificates = ""
    key = ""
    is_encrypted = False
    for label, body in _PEM_BLOCK.findall(_decode(data)):
        if label.endswith("CERTIFICATE"):
            certificates += _format_pem("CERTIFICATE", body)
        elif label.endswith("PRIVATE KEY") and not key:  # only the first key counts
            key = _format_pem(label, body)
            # PKCS #8 marks an encrypted key in the label. The older format has a header in the body for that.
            is_encrypted = "ENCRYPTED" in label or ",ENCRYPTED" in body
    return _File(option=option, name=name, certificates=certificates, key=key, is_encrypted=is_encrypted)


def _decode(data: bytes) -> str:
    """Return the content of a file as PEM text."""
    if _DER_CERTIFICATE.match(data):
        return ssl.DER_cert_to_PEM_cert(data)
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return data.decode("utf-16" if is_utf16 else "utf-8", errors="replace")


def _format_pem(label: str, body: str) -> str:
    """Write a block anew, without indentation and without the escaped line ends of a text copied from JSON."""
    base64 = re.sub(r"\\[rn]|[^A-Za-z0-9+/=]", "", body)
    lines = textwrap.fill(base64, 64)
    return f"-----BEGIN {label}-----\n{lines}\n-----END {label}-----\n"


def _load_authorities(context: ssl.SSLContext, file: _File) -> None:
    if not file.certificates:
        found = "a private key, but no certificate" if file.key else "no certificate"
        raise ValueError(f"{file} has {found}. Expected a PEM file with BEGIN CERTIFICATE and END CERTIFICATE.")
    try:
        context.load_verify_locations(cadata=file.certificates)
    except ssl.SSLError as error:
        raise ValueError(f"{file} has a damaged certificate. Copy the file again.") from error


def _load_client_certificate(context: ssl.SSLContext, cert_file: _File, key_file: _File) -> None:
    """Give the context the client's certificate and key. Check them first: OpenSSL does not say which file is wrong."""
    cert_file_has_only_key = cert_file.key and not cert_file.certificates
    are_swapped = cert_file_has_only_key and key_file.certificates
    if are_swapped:
        raise ValueError(
            f"{cert_file} is a private key, and '{key_file.option}' ({key_file.name}) a certificate. Exchange them."
        )

    # Load the certificate into a context that nobody uses, only to find out whether it is damaged.
    _load_authorities(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), cert_file)

    if not key_file.key:
        raise ValueError(
            f"{key_file} has no private key. Expected a PEM file with BEGIN PRIVATE KEY and END PRIVATE KEY."
        )
    if key_file.is_encrypted:
        raise ValueError(
            f"{key_file} is encrypted, and a node cannot ask for a pass phrase. "
            "Decrypt it: openssl pkey -in FILE -out NEW_FILE."
        )

    try:
        with _as_file(cert_file.certificates + key_file.key) as path:
            context.load_cert_chain(path, password="")  # without a password, OpenSSL may ask on the terminal
    except ssl.SSLError as error:
        certificate = f"the certificate of '{cert_file.option}' ({cert_file.name})"
        if error.reason in _KEY_MISMATCHES:
            raise ValueError(f"{key_file} has a key that does not match {certificate}.") from error
        openssl_reason = error.reason or "the key is damaged"
        reason = openssl_reason.replace("_", " ").lower()  # EE_KEY_TOO_SMALL becomes "ee key too small"
        raise ValueError(f"{key_file} cannot be used with {certificate}: {reason}.") from error


@contextmanager
def _as_file(text: str) -> Iterator[str]:
    """Yield a path with this content, since ``ssl`` reads keys only from paths. On Linux it never reaches a disk."""
    if hasattr(os, "memfd_create") and os.access("/proc/self/fd", os.X_OK):
        with open(os.memfd_create("tls"), "wb", buffering=0) as memory:
            memory.write(text.encode())
            yield f"/proc/self/fd/{memory.fileno()}"
    else:
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, "client.pem")
            path.write_text(text)
            yield str(path)
