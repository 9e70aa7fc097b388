import pytest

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
