"""A secret that is given in the right place, or in a wrong one, shows up nowhere."""

from __future__ import annotations

import logging
import traceback

import pytest

from rdzv_core.api import RendezvousParameters
from rdzv_core.errors import RendezvousError
from rdzv_core.registry import get_rendezvous_handler

SECRET = "hunter2xyz"
NOWHERE = "127.0.0.1:1"


@pytest.mark.parametrize(
    ("backend", "endpoint", "options"),
    [
        ("redis", NOWHERE, {"redis_password": SECRET}),
        ("redis", NOWHERE, {"redis_pasword": SECRET}),
        ("redis", NOWHERE, {"run_key": SECRET}),
        ("redis", NOWHERE, {"run_kee": SECRET}),
        ("redis", f"redis://:{SECRET}@{NOWHERE}", {}),
        ("redis", f"redis://user:{SECRET}@", {}),
        ("redis", f"redis://user:{SECRET}@:x", {}),
        ("redis", f"reddis://user:{SECRET}@{NOWHERE}", {}),
        ("redis", f"redis://:{SECRET}@or@{NOWHERE}", {}),
        ("redis", f"redis://:{SECRET}/x@{NOWHERE}", {}),
        ("redis", f"redis://{NOWHERE}?password={SECRET}", {}),
        ("redis", f"redis://{NOWHERE}?pasword={SECRET}", {}),
        ("redis", f"redis://localhost:12/{SECRET}", {}),
        ("redis", f"redis://localhost:12,{SECRET}", {}),
        ("etcd-v3", f"http://user:{SECRET}@{NOWHERE}", {}),
        ("redis", f"redis://:12/{SECRET}", {}),
        ("redis", f"redis://localhost:/{SECRET}", {}),
        ("redis", f"redis://localhost:99999/{SECRET}", {}),
        ("redis", f"redis://localhost:12/{SECRET}%", {}),
        ("redis", f"redis://localhost:12,{SECRET}!", {}),
        ("etcd-v3", f"http://localhost:12/{SECRET}", {}),
        ("etcd-v3", f"http://localhost:12/x?{SECRET}", {}),
        ("etcd-v3", NOWHERE, {"etcd_pasword": SECRET}),
        ("etcd-v2", f"http://user:{SECRET}@{NOWHERE}", {}),
        pytest.param("c10d", f"http://user:{SECRET}@{NOWHERE}", {}, marks=pytest.mark.needs_torch),
    ],
)
def test_a_secret_is_never_shown(backend: str, endpoint: str, options: dict, caplog: pytest.LogCaptureFixture, request):
    caplog.set_level(logging.DEBUG)
    limits = {"join_timeout": 0.2, "last_call_timeout": 0.1, "connect_timeout": 0.2}
    seen = []

    try:
        handler = get_rendezvous_handler(RendezvousParameters(backend, endpoint, "run", 1, 1, **limits, **options))
        request.addfinalizer(handler.shutdown)  # or it would retry, and log, during other tests
        seen += [repr(thing) for thing in (handler, handler.backend, handler.endpoint, handler.options)]
        seen.append(str(handler.endpoint))
        handler.next_rendezvous()
    except (ValueError, RendezvousError) as error:
        seen += [*traceback.format_exception(error), repr(error), repr(vars(error))]

    assert len(seen) > 2, "it was refused, or it failed"
    assert SECRET not in "\n".join([*seen, caplog.text])


@pytest.mark.parametrize(
    ("backend", "endpoint", "options", "advice"),
    [
        ("redis", "redis://:secret@192.0.2.1", {}, "write rediss://"),
        ("redis", "192.0.2.1", {"redis_password": SECRET}, "write rediss://"),
        ("redis", "192.0.2.1", {"password_file": __file__}, "write rediss://"),
        ("redis", "rediss://:secret@192.0.2.1", {}, None),
        ("redis", "redis://:secret@127.0.0.1", {}, None),
        ("redis", "192.0.2.1", {}, None),
        ("etcd-v3", "http://ann:secret@192.0.2.1", {}, "write https://"),
        ("etcd-v2", "http://ann:secret@192.0.2.1", {}, "write https://"),
        ("etcd-v3", "192.0.2.1", {"protocol": "https", "etcd_username": "ann", "etcd_password": SECRET}, None),
        ("etcd-v3", "http://192.0.2.1", {}, None),
    ],
)
def test_a_password_that_is_sent_without_encryption_is_warned_of_once(backend, endpoint, options, advice, caplog):
    get_rendezvous_handler(RendezvousParameters(backend, endpoint, "run", 1, 1, "127.0.0.1", **options))
    assert caplog.text.count("is sent without encryption") == bool(advice)
    assert advice is None or advice in caplog.text
    assert SECRET not in caplog.text
