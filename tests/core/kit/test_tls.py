"""The TLS context of a client: which files it takes, whom it trusts, and what it says about a wrong file."""

import ssl
import textwrap
from contextlib import suppress

import pytest
import trustme
from cryptography.hazmat.primitives import serialization

from rdzv_core.kit.tls import client_context

CA = trustme.CA()
CLIENT = CA.issue_cert("client")
PEM = {"ca": CA.cert_pem.bytes(), "cert": CLIENT.cert_chain_pems[0].bytes(), "key": CLIENT.private_key_pem.bytes()}


def shake_hands(context, *, issuer=CA, host="store"):
    """Return the names in the certificate that a server receives from this client."""
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.verify_mode = ssl.CERT_REQUIRED
    issuer.issue_cert("store").configure_cert(serving)
    CA.configure_trust(serving)
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client, server = context.wrap_bio(down, up, server_hostname=host), serving.wrap_bio(up, down, server_side=True)
    for side in (client, server) * 3:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return [name for _, name in server.getpeercert()["subjectAltName"]]


def save(folder, contents):
    for name, content in contents.items():
        (folder / f"{name}.pem").write_bytes(content)
    return {name: folder / f"{name}.pem" for name in contents}


def encrypted(layout):
    key = serialization.load_pem_private_key(PEM["key"], None)
    return key.private_bytes(serialization.Encoding.PEM, layout, serialization.BestAvailableEncryption(b"phrase"))


SAVED = {
    "plain": str.encode,
    "notepad": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "powershell": lambda text: text.encode("utf-16"),
    "from yaml": lambda text: textwrap.indent(text, "    ").encode(),
    "from json": lambda text: text.replace("\n", "\\n").encode(),
    "echo without quotes": lambda text: text.replace("\n", " ").encode(),
    "with a title": lambda text: f"# Z\xfcrich\n{text}".encode("latin-1"),
}


@pytest.mark.parametrize("how", SAVED)
def test_pem_files_load_in_all_common_text_formats(tmp_path, how):
    files = save(tmp_path, {name: SAVED[how](pem.decode()) for name, pem in PEM.items()})
    assert shake_hands(client_context(**files)) == ["client"]


def test_der_ca_and_combined_key_and_certificate_load_without_memfd(monkeypatch):
    monkeypatch.delattr("os.memfd_create", raising=False)
    context = client_context(ca=ssl.PEM_cert_to_DER_cert(PEM["ca"].decode()), cert=PEM["key"] + PEM["cert"])
    assert shake_hands(context) == ["client"]


def test_system_cas_are_trusted_only_if_no_ca_is_given(tmp_path, monkeypatch):
    public = trustme.CA()
    monkeypatch.setenv("SSL_CERT_FILE", str(save(tmp_path, {"system": public.cert_pem.bytes()})["system"]))
    assert shake_hands(client_context(**PEM | {"ca": None}), issuer=public)
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(client_context(**PEM), issuer=public)


def test_the_name_of_the_host_is_checked_unless_switched_off():
    assert shake_hands(client_context(**PEM, check_hostname=False), host="other")
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(client_context(**PEM), host="other")


WRONG = {
    "'ca_cert': .*ca.pem' is empty": {"ca": b"\n"},
    "'ca_cert': .*ca.pem' has a private key, but no": {"ca": PEM["key"]},
    "'ssl_cert': .*cert.pem' has no certificate": {"cert": PEM["cert"][:200]},
    "'ssl_cert': .*cert.pem' has a damaged": {"cert": PEM["cert"][:100] + PEM["cert"][200:]},
    "'ssl_cert': .*cert.pem.*key.pem.*Exchange": {"cert": PEM["key"], "key": PEM["cert"]},
    "'ssl_cert_key': .*key.pem' has no private key": {"key": PEM["cert"]},
    "'ssl_cert_key': .*key.pem.*not match.*cert.pem": {"key": CA.private_key_pem.bytes()},
    "'ssl_cert_key': .*key.pem' cannot be used": {"key": PEM["key"][:40] + PEM["key"][80:]},
    "'ssl_cert_key': .*key.pem' is encrypted": {"key": encrypted(serialization.PrivateFormat.PKCS8)},
    "key.pem' is encrypted": {"key": encrypted(serialization.PrivateFormat.TraditionalOpenSSL)},
}


@pytest.mark.parametrize("said", WRONG)
def test_error_for_an_invalid_file_names_its_option(tmp_path, said):
    with pytest.raises(ValueError, match=said):
        client_context(**save(tmp_path, PEM | WRONG[said]))


def test_error_for_a_missing_ca_certificate_or_key_names_its_option(tmp_path):
    with pytest.raises(ValueError, match=r"'a': cannot read .*\(Is a directory\)"):
        client_context(ca=tmp_path, options=("a", "b", "c"))
    with pytest.raises(ValueError, match="Set 'ssl_cert_key' too"):
        client_context(**PEM | {"key": None})
    with pytest.raises(ValueError, match="needs 'ssl_cert'"):
        client_context(**PEM | {"cert": None})
    with pytest.raises(ValueError, match=r"^Option 'ssl_cert_key' takes the path of a file, not its content.$"):
        client_context(**PEM | {"key": PEM["key"].decode()})
