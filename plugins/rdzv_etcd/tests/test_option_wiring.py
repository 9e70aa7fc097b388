"""Each option and flag arrives where it is used. No test here starts a server or connects."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from time import monotonic
from types import SimpleNamespace
from unittest.mock import patch
from urllib.parse import urlencode, urlsplit

import pytest
import rdzv_etcd
from rdzv_etcd import options

from rdzv_core import RendezvousParameters
from tests.plugin_wiring import check_flag, check_option, check_table, first_call, flags_of, options_of, run_module
from tests.wiring import Row, options_read_by

ENDPOINT = "127.0.0.1:7001"
TLS, USER = "protocol=https", "etcd_username=ada"


def tls(v3):
    """The TLS settings of a new connection; None for plain HTTP."""
    return first_call("rdzv_core.kit.http.Connection", v3.gateway._pool._dial, 0, monotonic() + 60).args[1]


V3_OPTIONS = [
    Row(TLS, lambda v3: tls(v3) is not None, True),
    Row("ca_cert=ca.pem", lambda v3: tls(v3).ca, Path("ca.pem"), given=TLS),
    Row("ssl_cert=node.pem", lambda v3: tls(v3).cert, Path("node.pem"), given=TLS),
    Row("ssl_cert_key=node.key", lambda v3: tls(v3).key, Path("node.key"), given=TLS),
    Row("ssl_check_hostname=false", lambda v3: tls(v3).check_hostname, False, given=TLS),
    Row(USER, "gateway.cluster.user", "ada", given="password_file=secret"),
    Row("etcd_password=sesame", lambda v3: v3.gateway.cluster.read_password(), "sesame", given=USER),
    Row("password_file=secret", lambda v3: v3.gateway.cluster.read_password(), "text of secret", given=USER),
    Row("read_timeout=4.5", "gateway.patience.timeout", 4.5),
    Row("read_timeout=41", "gateway.cluster.timeout", options.LONGEST_CALL),
    Row("key_prefix=team", lambda v3: v3.key.split(b"/")[0], b"team"),
]


def client(v2):
    """The client of python-etcd."""
    return v2._access._clients[0]


def pool(v2):
    """The arguments of that client's connections."""
    return client(v2).http.connection_pool_kw


V2_OPTIONS = [
    Row(TLS, lambda v2: client(v2).base_uri, f"https://{ENDPOINT}"),
    Row("ca_cert=ca.pem", lambda v2: pool(v2)["ssl_context"].ca, Path("ca.pem"), given=TLS),
    Row("ssl_cert=node.pem", lambda v2: pool(v2)["ssl_context"].cert, Path("node.pem"), given=TLS),
    Row("ssl_cert_key=node.key", lambda v2: pool(v2)["ssl_context"].key, Path("node.key"), given=TLS),
    Row("ssl_check_hostname=false", lambda v2: pool(v2)["ssl_context"].check_hostname, False, given=TLS),
    Row("ssl_check_hostname=false", lambda v2: pool(v2)["assert_hostname"], False, given=TLS),
    Row(USER, lambda v2: client(v2).username, "ada", given="etcd_password=sesame"),
    Row("etcd_password=sesame", lambda v2: client(v2).password, "sesame", given=USER),
    Row("password_file=secret", lambda v2: client(v2).password, "text of secret", given=USER),
    Row("read_timeout=3.5", "_access.timeout", 3.5),
    Row("read_timeout=4.5", "_access.time_limits.timeout", 4.5),
    Row("read_timeout=5.5", lambda v2: client(v2).read_timeout, 5.5),
    Row("key_prefix=/team", lambda v2: v2._names.register.split("/")[1], "team"),
]

serve = partial(run_module, "rdzv_etcd.server")


def listens_at(line):
    with patch("subprocess.run"):  # asks etcd which flags it knows
        command = first_call("rdzv_core.kit.servers.spawn", serve, line).args[0]
    return urlsplit(command[command.index("--listen-client-urls") + 1])


SERVER_FLAGS = [
    Row("--host=localhost", "hostname", "localhost"),
    Row("--port=7002", "port", 7002),
]


@pytest.fixture(autouse=True)
def _files(monkeypatch, tmp_path):
    """Write the files that the rows name. A TLS context only keeps its arguments."""
    monkeypatch.chdir(tmp_path)
    for name in ("ca.pem", "node.pem", "node.key", "secret"):
        Path(name).write_text(f"text of {name}\n")
    monkeypatch.setattr("rdzv_etcd.gateway.cluster.client_context", SimpleNamespace)


def parameters(conf):
    return RendezvousParameters("etcd", ENDPOINT, "run", 1, 1, **conf)


def v3_handler(conf):
    backend = rdzv_etcd.create_handler(parameters(conf)).backend
    return SimpleNamespace(gateway=backend._gateway, key=backend._keys.register)


def v3_url(conf):
    backend = rdzv_etcd.EtcdV3RendezvousBackend.connect(f"etcd://{ENDPOINT}?{urlencode(conf)}", "run")
    return SimpleNamespace(gateway=backend._gateway, key=backend._keys.register)


def v3_store(conf):
    keys = rdzv_etcd.EtcdStore.connect(ENDPOINT, "run", options=conf)._keys
    return SimpleNamespace(gateway=keys._gateway, key=keys._key("key"))


def v2_handler(conf):
    return rdzv_etcd.create_v2_handler(parameters(conf)).backend


def legacy_handler(conf):
    return rdzv_etcd.create_rdzv_handler(parameters(conf)).backend


def v2_backend(conf):
    backend, store = rdzv_etcd.create_backend(parameters(conf))
    assert store._keys._access._own_clients.cluster == backend._access._own_clients.cluster
    return backend


@pytest.mark.parametrize("row", V3_OPTIONS, ids=str)
@pytest.mark.parametrize("start", [v3_handler, v3_url, pytest.param(v3_store, marks=pytest.mark.needs_torch)])
def test_option_takes_effect_with_the_v3_api(row, start):
    check_option(row, start)


@pytest.mark.filterwarnings("ignore:The rendezvous backend 'etcd' is deprecated")
@pytest.mark.parametrize("row", V2_OPTIONS, ids=str)
@pytest.mark.parametrize("start", [v2_handler, legacy_handler, pytest.param(v2_backend, marks=pytest.mark.needs_torch)])
def test_option_takes_effect_with_the_v2_api(row, start):
    check_option(row, start)


@pytest.mark.parametrize("row", SERVER_FLAGS, ids=str)
def test_flag_reaches_the_code_that_uses_it(row):
    check_flag(row, listens_at)


def test_wiring_tables_cover_every_option_and_flag():
    check_table(V3_OPTIONS, options_of(options) | options_read_by(rdzv_etcd), __file__)
    check_table(V2_OPTIONS, options_of(options), __file__)
    check_table(SERVER_FLAGS, flags_of(serve), __file__)
