import time
from contextlib import closing

import pytest
from rdzv_redis.info import read_info

from rdzv_core.errors import RendezvousConnectionError


def test_runs_are_listed_by_their_ids(own_server, connect):
    assert connect(own_server.endpoint).runs() == ()

    names = {f"job {n}" for n in range(30)} | {"ä:{x}"}
    for n, name in enumerate(sorted(names)):
        backend = connect(own_server.endpoint, run=name)
        if n % 2:
            backend.set_state(b"state")
        else:
            backend.announce("n1", 1, b"record", 60.0)
    connect(own_server.endpoint, run="pages only").publish("g", [b"page"], 60.0)
    connect(own_server.endpoint, run="elsewhere", key_prefix="other").set_state(b"state")

    assert connect(own_server.endpoint).runs() == tuple(sorted(names))
    assert connect(own_server.endpoint, key_prefix="other").runs() == ("elsewhere",)

    connect(f"redis://{own_server.endpoint}/3", run="in another database").set_state(b"state")
    assert connect(f"redis://{own_server.endpoint}/3").runs() == ("in another database",)


def test_a_user_who_may_not_scan_gets_an_error(guarded_redis, certificates, trainer, connect):
    endpoint = f"rediss://{trainer}@{guarded_redis.host}:{guarded_redis.port}"
    with pytest.raises(RendezvousConnectionError, match="may not run the command"):
        connect(endpoint, **certificates.options).runs()


def test_other_runs_are_read_on_the_same_connection(own_server, connect):
    for name in "ab":
        connect(own_server.endpoint, run=name).set_state(name.encode())
    backend = connect(own_server.endpoint)
    connections_before = read_info(backend._link)["total_connections_received"]

    for name in "ab":
        with closing(backend.for_run(name)) as other:
            assert other.get_state()[0] == name.encode()

    assert read_info(backend._link)["total_connections_received"] == connections_before


def test_uptime_is_no_longer_than_the_time_since_a_restart(own_server, connect):
    own_server.kill()
    killed_at = time.monotonic()
    own_server.start()
    assert 0 <= connect(own_server.endpoint).uptime() <= time.monotonic() - killed_at + 1  # Redis counts whole seconds


def test_uptime_is_unknown_to_a_user_who_may_not_ask(guarded_redis, certificates, trainer, connect):
    endpoint = f"rediss://{trainer}@{guarded_redis.host}:{guarded_redis.port}"
    assert connect(endpoint, **certificates.options).uptime() is None
