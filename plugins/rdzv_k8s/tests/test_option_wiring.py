"""Each option arrives where it is used. No test here needs a cluster, or connects."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import rdzv_k8s
import trustme
from rdzv_k8s import create_handler, options
from rdzv_k8s.objects import Metadata, Object, Spec, Taint

from rdzv_core import RendezvousParameters
from tests.plugin_wiring import check_option, check_table, options_of
from tests.wiring import Row, options_read_by

SERVER = "https://127.0.0.1:7001"
LABELS = {"topology.kubernetes.io/zone": "zone-1", "rack": "rack-7"}
NODE = Object(Metadata(1, labels=LABELS), Spec(taints=(Taint("repair"),)))
DELETED_POD = Object(Metadata(1, labels=LABELS, deletion_timestamp="now", deletion_grace_period_seconds=900))


def token(handler):
    return handler.backend.api.target.credentials.token()


def see(handler, found):
    """Show a pod or a Node to the handler. Return its domain, and in how many seconds it leaves."""
    with patch.object(handler, "observe") as observe, patch.object(handler, "give_notice") as give_notice:
        (handler._saw_k8s_node if found is NODE else handler._saw_pod)(found)
    notice = give_notice.call_args.args[0] if give_notice.called else None
    return SimpleNamespace(domain=observe.call_args.args[0].attributes["domain"], notice=notice)


OPTIONS = [
    Row("service_account=account", token, "token-of-the-pod"),
    Row("kube_context=other", token, "token-of-other"),
    Row("kube_context=other", token, "token-of-other", given="service_account=account"),
    Row("read_timeout=41", "backend.api.patience.timeout", 41),
    Row("read_timeout=42", "_first_read_timeout", 42),
    Row("domain_label=rack", lambda handler: see(handler, NODE).domain, "rack-7"),
    Row("domain_label=rack", lambda handler: see(handler, DELETED_POD).domain, "rack-7"),
    Row("leave_taints=spot,repair", lambda handler: see(handler, NODE).notice is not None, True),
    # Options of the handler that this plugin reads too.
    Row("leave_notice=43", lambda handler: see(handler, NODE).notice, 43, given="leave_taints=repair"),
    Row("leave_notice=44", lambda handler: see(handler, DELETED_POD).notice, 44),
    Row("connect_timeout=22", "backend.api._startup_seconds", 11),
    Row("join_timeout=46", "backend.api._startup_seconds", 23),
]


@pytest.fixture(autouse=True)
def _files(monkeypatch, tmp_path):
    """Write a service account, and a kubeconfig with two contexts."""
    monkeypatch.chdir(tmp_path)
    Path("account").mkdir()
    Path("account/token").write_text("token-of-the-pod")
    trustme.CA().cert_pem.write_to_path("account/ca.crt")
    names = ("usual", "other")
    kubeconfig = {
        "current-context": "usual",
        "clusters": [{"name": "only", "cluster": {"server": SERVER, "certificate-authority": "account/ca.crt"}}],
        "users": [{"name": name, "user": {"token": f"token-of-{name}"}} for name in names],
        "contexts": [{"name": name, "context": {"cluster": "only", "user": name}} for name in names],
    }
    Path("kubeconfig").write_text(json.dumps(kubeconfig))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "kubeconfig"))


@pytest.mark.parametrize("row", OPTIONS, ids=str)
def test_option_reaches_the_code_that_uses_it(row):
    check_option(row, lambda conf: create_handler(RendezvousParameters("k8s", f"{SERVER}/team", "run", 1, 1, **conf)))


def test_wiring_table_covers_every_option():
    check_table(OPTIONS, options_of(options) | options_read_by(rdzv_k8s), __file__)
