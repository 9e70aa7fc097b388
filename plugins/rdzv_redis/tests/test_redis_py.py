"""What users of redis-py bring along: clients, credential providers and URLs. And the event loop under it."""

from __future__ import annotations

import gc
import subprocess
import sys
import threading
from contextlib import closing
from types import SimpleNamespace

import pytest
import rdzv_redis
import redis
from rdzv_redis import RedisRendezvousBackend, RedisServer
from rdzv_redis.answers import data_of_script
from rdzv_redis.loop import LOOP
from rdzv_redis.lua import Caller
from rdzv_testing.conformance import eventually
from rdzv_testing.proxy import FaultProxy

from rdzv_core.errors import RendezvousConnectionError

from .calls import said

LONG = 60.0


class Tokens(redis.CredentialProvider):
    def get_credentials(self):
        return "ann", "first"


def test_backend_takes_address_login_and_database_from_a_client(connect, tmp_path_factory):
    path = str(tmp_path_factory.mktemp("unix") / "s")
    with RedisServer(password="s3cret", arguments=["--unixsocket", path]) as server:
        for n, where in enumerate(({"host": server.host, "port": server.port}, {"unix_socket_path": path}), 1):
            with redis.Redis(**where, password="s3cret", db=n, decode_responses=True) as client:
                backend = connect(client)
                backend.set_state(b"\xff")
                assert backend.get_state()[0] == connect(f"{server.endpoint}/{n}").get_state()[0] == b"\xff"
                assert "s3cret" not in repr(backend._link.target)
                backend.close()
                assert client.dbsize() == 1


def test_backend_takes_tls_certificates_from_a_client(connect, guarded_redis, certificates):
    files = certificates.options | {"ssl_ca_certs": None, "ssl_ca_data": certificates.ca.read_text()}
    with redis.Redis(
        guarded_redis.host, guarded_redis.port, username="root", password="root", ssl=True, **files
    ) as own:
        assert connect(own).count() == 0


@pytest.mark.before_release
@pytest.mark.slow
def test_backend_accepts_a_sentinel_client(connect, sentinels):
    login = {"username": "finder", "password": "SENTINEL_PASSWORD"}
    finder = redis.Sentinel([(one.host, one.port) for one in sentinels.sentinels], sentinel_kwargs=login)
    written = connect(finder.master_for("jobs", username="trainer", password="PASSWORD")).set_state(b"state")
    assert connect(sentinels.url()).get_state() == written[:2]


@pytest.mark.before_release
@pytest.mark.slow
def test_backend_uses_the_address_remap_of_a_cluster_client(connect, cluster, run_id):
    primary = cluster.primary(run_id)
    with FaultProxy(primary.host, primary.port) as proxy:

        def remap(address):
            return address[0], proxy.port if address[1] == primary.port else address[1]

        with redis.RedisCluster(primary.host, primary.port, address_remap=remap, **cluster.login) as client:
            backend = connect(client)
        assert backend.set_state(b"state")[:2] == connect(cluster.url()).get_state()
        assert f"(server {proxy.endpoint})" in str(backend._link)


@pytest.mark.parametrize(
    ("client", "options", "words"),
    [
        (lambda: redis.Redis(ssl=True, ssl_cert_reqs="none"), {}, "setting ssl_cert_reqs"),
        (lambda: redis.Redis(redis_connect_func=print), {}, "setting redis_connect_func"),
        (redis.Redis, {"redis_password": "word"}, "Set it on the client"),
        (object, {}, "Expected an endpoint"),
        (lambda: "rediss://db?ssl_password=word", {}, "ssl_password, which needs a redis-py client"),
        (str, {"credential_provider": "no_such_module:Tokens"}, "No module named"),
        (str, {"credential_provider": "builtins:object"}, "get_credentials"),
        (str, {"credential_provider": f"{__name__}:Tokens", "redis_password": "word"}, "Remove one"),
    ],
)
def test_a_setting_that_cannot_work_is_refused(connect, client, options, words):
    with pytest.raises((TypeError, ValueError), match=words):
        connect(client(), **options)


@pytest.mark.parametrize("by_name", [True, False])
def test_credential_provider_is_asked_again_after_a_token_expires(connect, own_server, monkeypatch, by_name):
    with redis.Redis(own_server.host, own_server.port) as admin:
        admin.execute_command("ACL", "SETUSER", "ann", "on", ">first", "~*", "&*", "+@all")
        if by_name:
            backend = connect(own_server.endpoint, credential_provider=f"{__name__}:Tokens")
        else:
            backend = connect(redis.Redis(own_server.host, own_server.port, credential_provider=Tokens()))
        backend.announce("n1", 1, b"", LONG)

        admin.execute_command("ACL", "SETUSER", "ann", "resetpass", ">second")
        assert admin.client_kill_filter(user="ann")

    for give, words in ((Tokens.get_credentials, "is wrong"), (lambda _: 1 / 0, "failed"), (str, "must return")):
        monkeypatch.setattr(Tokens, "get_credentials", give)
        with pytest.raises(RendezvousConnectionError, match=words):
            backend.count()

    monkeypatch.setattr(Tokens, "get_credentials", lambda _: ("ann", "second"))
    assert backend.keep_alive("n1", 1, LONG).leads


def test_a_provider_that_hangs_does_not_hold_up_a_call(connect, valkey, monkeypatch):
    end = threading.Event()
    monkeypatch.setattr(Tokens, "get_credentials", lambda _: end.wait(LONG))
    backend = connect(valkey.endpoint, credential_provider=f"{__name__}:Tokens", read_timeout=0.05)
    eventually("the error names it", lambda: "provider has not answered yet" in said(backend.count))
    end.set()


def test_redis_py_url_options_apply_and_garbage_collection_closes_the_connection(valkey, raw, run_id):
    def is_connected():
        return run_id in [client["name"] for client in raw.client_list()]

    query = f"socket_timeout=59&socket_connect_timeout=5&health_check_interval=30&client_name={run_id}"
    query += "&timeout=3&lib_name=mine&encoding_errors=strict"
    backend = RedisRendezvousBackend.connect(f"redis://{valkey.endpoint}?{query}", run_id)
    assert (backend.count(), backend._link.target.read_timeout, is_connected()) == (0, 59, True)
    del backend
    gc.collect()
    eventually("its connection ends", lambda: not is_connected())


def test_a_program_with_nest_asyncio_is_told_the_cause(connect, valkey, monkeypatch):
    monkeypatch.setattr("asyncio.current_task", lambda: None)
    with pytest.raises(RendezvousConnectionError, match="nest_asyncio causes that") as caught:
        connect(valkey.endpoint).count()
    assert caught.value.permanent


def test_a_program_with_gevent_is_told_why_asyncio_will_fail(monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched={"threading"}.__contains__))
    monkeypatch.setattr(type(LOOP.get()), "run_forever", lambda _: None)
    type(LOOP.get())().close()
    assert "gevent has patched threading" in caplog.text


@pytest.mark.needs_torch
def test_no_script_returns_a_null_which_kvrocks_sends_in_a_form_that_hangs(backend, valkey, run_id, monkeypatch):
    replies, call = [], Caller.call
    monkeypatch.setattr(Caller, "call", lambda *arguments: replies.append(call(*arguments)) or replies[-1])
    backend._register._wait_wants_register = True
    assert backend.announce("n1", 1, b"", LONG).token is None
    assert backend.keep_alive("n1", 1, LONG).token is None
    with closing(rdzv_redis.RedisStore(valkey.endpoint, run_id, timeout=0, options={"read_timeout": LONG})) as store:
        with pytest.raises(RuntimeError, match="nobody has set"):
            store.get("key")
        assert store._run("pop", "store_pop", ["queue"], data_of_script) is None
    assert "None" not in repr(replies)


FORK = """
import os, sys
from rdzv_redis import RedisRendezvousBackend
backend = RedisRendezvousBackend.connect(*sys.argv[1:], {"read_timeout": 30})
backend.wait_state(None, 0)
if not os.fork():
    sys.exit(not backend.set_state(b"of the child"))
assert os.wait()[1] == 0
assert backend.wait_state(None, 30)[0] == backend.get_state()[0] == b"of the child"
"""


def test_the_destructors_of_a_forked_child_leave_its_parent_alone(valkey, run_id):
    command = [sys.executable, "-W", "error::ResourceWarning", "-W", "ignore::DeprecationWarning", "-c", FORK]
    ended = subprocess.run([*command, valkey.endpoint, run_id], capture_output=True, text=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, "")
