"""Outside a pod, the kubeconfig names the server and the user."""

from __future__ import annotations

import base64
import json
import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
import trustme
import yaml
from rdzv_k8s.api import Api
from rdzv_k8s.backend import K8sRendezvousBackend
from rdzv_k8s.pod import Identity
from rdzv_k8s.target import find_target

from rdzv_core import RendezvousConnectionError, RendezvousParameters, get_rendezvous_handler
from rdzv_core.runs import open_run

VERSION = "client.authentication.k8s.io/v1"


@pytest.fixture
def write(tmp_path):
    """Writes a file with one context, which has the file's name."""

    def write(name, cluster=(), user=None, **context):
        parts = {
            "cluster": {"server": "https://127.0.0.1:1", **dict(cluster)},
            "user": user or {"token": "sesame"},
            "context": {"cluster": name, "user": name, **context},
        }
        config = {f"{part}s": [{"name": name, part: value}] for part, value in parts.items()}
        (tmp_path / name).write_text(yaml.dump(config | {"current-context": name}))
        return str(tmp_path / name)

    return write


def target_of(paths, text="", context=None):
    return find_target(text, "no account", {"KUBECONFIG": paths}, context)


def read_register(paths):
    with closing(K8sRendezvousBackend(Api(target_of(paths), 20), "run", Identity())) as backend:
        return backend.get_state()


def plugin(script):
    return {"exec": {"apiVersion": VERSION, "command": "/bin/sh", "args": ["-c", script], "interactiveMode": "Never"}}


def credential(**status):
    return json.dumps({"apiVersion": VERSION, "kind": "ExecCredential", "status": status})


def address_of(server):
    return {"server": f"https://{server.endpoint}", "certificate-authority": str(server.home / "ca.crt")}


@pytest.mark.parametrize(
    ("text", "context", "endpoint", "token"),
    [
        ("", None, "https://127.0.0.1:1/default", "sesame"),
        ("k8s:///other", None, "https://127.0.0.1:1/other", "sesame"),
        ("k8s://127.0.0.1:1/other", None, "https://127.0.0.1:1/other", "sesame"),
        ("k8s://", "second", "http://127.0.0.1:2/team", None),
    ],
)
def test_the_first_current_context_counts_unless_another_is_chosen(write, text, context, endpoint, token):
    second = write("second", {"server": "http://127.0.0.1:2"}, namespace="team")
    target = target_of(f"missing:{write('first')}:{second}", text, context)
    assert (str(target.endpoint), target.credentials.token()) == (endpoint, token)


@pytest.mark.parametrize(
    ("written", "asked", "said"),
    [
        ({}, {"context": "typo"}, "no context 'typo'. Its contexts: it"),
        ({}, {"text": "k8s://127.0.0.1:2"}, "not for 127.0.0.1:2"),
        ({"cluster": {"server": None}}, {}, "has no server"),
        ({"cluster": {"proxy-url": "http://sesame@127.0.0.1:1"}}, {}, "kubectl proxy"),
        ({"cluster": {"certificate-authority": "gone.crt"}}, {}, "gone.crt"),
        ({"cluster": {"certificate-authority-data": "LS0tL"}}, {}, "is not base64"),
        ({"user": ["sesame"]}, {}, "does not have the form of one"),
        ({"user": {"token": "sesame", "as": "guest"}}, {}, "'as' is not supported"),
        ({"user": {"token": None, "client-key-data": "sesame"}}, {}, "Expected key token"),
        ({"user": plugin("echo log in first >&2; exit 3")}, {}, "the login failed.*log in first"),
        ({"user": plugin("echo sesame")}, {}, "is not an ExecCredential"),
        ({"user": plugin(f"echo '{credential()}'")}, {}, "neither a token nor a certificate"),
        ({"user": {"exec": {"apiVersion": VERSION, "command": "./gone"}}}, {}, "the login failed.*gone"),
    ],
)
def test_a_mistake_is_named_without_the_secrets(write, written, asked, said):
    with pytest.raises(ValueError, match=said) as caught:
        target_of(write("it", **written), **asked)
    assert "sesame" not in str(caught.value)


def test_a_file_that_is_not_yaml_is_named_with_the_line(tmp_path):
    (tmp_path / "it").write_text("users:\n- user:\n\ttoken: sesame\n")
    with pytest.raises(ValueError, match=r"not valid YAML \(.* line 3, column 1\)"):
        target_of(str(tmp_path / "it"))


def test_without_the_extra_it_says_what_to_install(write, monkeypatch):
    monkeypatch.setitem(sys.modules, "kubernetes.config", None)
    with pytest.raises(ValueError, match=r"rdzv-k8s\[kubeconfig\]"):
        target_of(write("it"))


@pytest.mark.parametrize(("year", "token"), [(2001, "new"), (2999, "old")])
def test_a_plugin_runs_again_only_when_its_token_has_expired(write, tmp_path, year, token):
    path = write("it", user=plugin("cat answer"))
    (tmp_path / "answer").write_text(credential(token="old", expirationTimestamp=f"{year}-01-01T00:00:00Z"))
    target_of(path)
    (tmp_path / "answer").write_text(credential(token="new"))
    assert target_of(path).credentials.token() == token


def test_a_plugin_runs_again_when_its_token_is_refused(write, tmp_path, server):
    path = write("it", address_of(server), plugin("cat answer"))
    (tmp_path / "answer").write_text(credential(token="revoked"))
    target_of(path)
    (tmp_path / "answer").write_text(credential(token=server.token))
    assert read_register(path) is None


def test_the_certificate_of_the_server_is_checked_as_the_file_says(write, server):
    user, address = {"token": server.token}, address_of(server)
    unknown = {"server": address["server"]}
    assert read_register(write("insecure", unknown | {"insecure-skip-tls-verify": True}, user)) is None
    for name, cluster in (("unknown", unknown), ("misnamed", address | {"tls-server-name": "other.invalid"})):
        with pytest.raises(RendezvousConnectionError, match="certificate"):
            read_register(write(name, cluster, user))


def test_the_authority_is_trusted_if_the_scheme_is_in_capitals(write, tmp_path):
    trustme.CA().cert_pem.write_to_path(tmp_path / "ca.crt")
    path = write("it", {"server": "HTTPS://127.0.0.1:1", "certificate-authority": "ca.crt"})

    (authority,) = target_of(path).credentials.tls().get_ca_certs()
    assert "trustme" in str(authority["subject"])


def test_the_command_finds_a_run_with_a_client_certificate(write, tmp_path, server, namespace, client):
    client(run="my job").announce("a", 1, b"", 600)
    issued = server.authority.issue_cert("user.invalid", common_name="me", organization_name="system:masters")
    pems = {"certificate": issued.cert_chain_pems[0], "key": issued.private_key_pem}
    user = {f"client-{name}-data": base64.b64encode(pem.bytes()).decode() for name, pem in pems.items()}
    (tmp_path / ".kube").mkdir()
    write(".kube/config", address_of(server), user, namespace=namespace.name)
    command = [Path(sys.executable).with_name("rdzv"), "list", "--backend=k8s"]
    assert b"my job" in subprocess.check_output(command, env={"HOME": str(tmp_path)})


def test_a_prompt_of_the_login_is_shown_at_once_and_stays_out_of_json(write, tmp_path, server, namespace):
    (tmp_path / "answer").write_text(credential(token=server.token, expirationTimestamp=None))
    os.mkfifo(tmp_path / "browser")
    login = plugin("printf 'Enter QX7: ' >&2; cat browser; cat answer")
    path = write("it", address_of(server), login, namespace=namespace.name)
    command = [Path(sys.executable).with_name("rdzv"), "list", "--json", "--backend=k8s"]

    with subprocess.Popen(command, env={"KUBECONFIG": path}, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as rdzv:
        try:
            assert rdzv.stderr.read(11) == b"Enter QX7: "
        finally:
            (tmp_path / "browser").write_text("")
        assert json.loads(rdzv.stdout.read()) == []


def test_a_login_gets_its_variables_and_may_give_a_certificate(write, tmp_path, server):
    issued = server.authority.issue_cert("user.invalid", common_name="me", organization_name="system:masters")
    pems = {"clientCertificateData": issued.cert_chain_pems[0], "clientKeyData": issued.private_key_pem}
    answer = credential(**{name: pem.bytes().decode() for name, pem in pems.items()})
    login = plugin('printf %s "$KUBERNETES_EXEC_INFO" >asked; printf %s "$ANSWER"')
    login["exec"] |= {"env": [{"name": "ANSWER", "value": answer}], "provideClusterInfo": True}
    assert read_register(write("it", address_of(server), login)) is None
    assert json.loads((tmp_path / "asked").read_text())["spec"] == {"interactive": False, "cluster": address_of(server)}


def test_in_a_pod_the_command_follows_an_explicit_kubeconfig_and_a_node_does_not(write, tmp_path, monkeypatch):
    (account := tmp_path / "account").mkdir()
    trustme.CA().cert_pem.write_to_path(account / "ca.crt")
    (account / "token").write_text("of-the-pod")
    (account / "namespace").write_text("pod")
    monkeypatch.setenv("RDZV_SERVICE_ACCOUNT", str(account))
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "2")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("KUBECONFIG", raising=False)
    (tmp_path / ".kube").mkdir()
    write(".kube/config", namespace="home")

    def of_command(endpoint=""):
        with open_run(endpoint, "run", "k8s") as handler:
            return handler.endpoint.path

    assert of_command() == "/pod"
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "missing"))
    assert of_command() == "/pod"
    monkeypatch.setenv("KUBECONFIG", write("it", namespace="chosen"))
    assert of_command() == "/chosen"
    assert of_command("k8s://127.0.0.1:2") == "/pod", "the endpoint names the pod's server"
    node = get_rendezvous_handler(RendezvousParameters("k8s", "", "run", 1, 1))
    with closing(node.backend):
        assert node.endpoint.path == "/pod"
