"""A client keeps the last pushed register, and gets the roster as changes. Late answers must damage neither."""

from __future__ import annotations

import pytest

from tests.late_answers import SEEDS, LateProxy, check_copies, random_delays


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("protocol", [2, 3])
def test_the_copies_equal_the_store_after_late_answers(connect, valkey, protocol, seed):
    """With protocol 2, pushes have their own connection, so answers can overtake them."""
    with LateProxy(valkey.host, valkey.port, random_delays(seed)) as proxy:
        check_copies(connect(proxy.endpoint, redis_protocol=protocol), connect(valkey.endpoint), seed)
