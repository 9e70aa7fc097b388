"""A client keeps the Leases of the run and of its nodes. Late answers must damage neither copy."""

from __future__ import annotations

import pytest

from tests.late_answers import SEEDS, LateProxy, check_copies, random_delays


@pytest.mark.parametrize("seed", SEEDS)
def test_the_copies_equal_the_server_after_late_answers(server, client, seed):
    with LateProxy(server.host, server.port, random_delays(seed)) as proxy:
        check_copies(client(endpoint=proxy.endpoint), client(), seed)
