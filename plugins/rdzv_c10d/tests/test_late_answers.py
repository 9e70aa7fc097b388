"""A client keeps the run's state and its membership. Late answers must damage neither."""

from __future__ import annotations

from contextlib import closing

import pytest
from rdzv_c10d.coordination import C10dCoordinationBackend
from rdzv_c10d.hosting import EndpointSource
from rdzv_c10d.target import Target

from rdzv_core.endpoint import parse_endpoint
from tests.late_answers import PATIENCE, SEEDS, LateProxy, check_copies, random_delays

from .stores import open_server

pytestmark = pytest.mark.needs_torch


def connect(port: int) -> closing[C10dCoordinationBackend]:
    target = Target(endpoint=parse_endpoint("127.0.0.1", default_port=port), is_host=False)
    return closing(C10dCoordinationBackend(EndpointSource(target, "job"), "job", call_timeout=PATIENCE))


@pytest.mark.parametrize("seed", SEEDS)
def test_the_copies_equal_the_store_after_late_answers(seed):
    server = open_server()
    delays = random_delays(seed, share=0.2)  # each call has several answers
    with (
        LateProxy("127.0.0.1", server.port, delays) as proxy,
        connect(proxy.port) as client,
        connect(server.port) as writer,
    ):
        check_copies(client, writer, seed)
