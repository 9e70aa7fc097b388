"""Where a node relies on a helper of the core."""

import pytest

from rdzv_core.kit.patience import Patience
from rdzv_engine.node.follower.workers import storable
from rdzv_engine.node.liveness.contact import SLOWEST_RETRY

SECRET = "Zq8xW3vT1rLm"


@pytest.mark.parametrize("interval", [2.0, 5.0, 60.0])
def test_client_abandons_a_dead_server_before_the_nodes_ttl_expires(interval):
    patience = Patience(2.0)
    patience.ttl = ttl = 3 * interval
    assert interval + patience.silence + SLOWEST_RETRY < ttl, "its record expires"
    assert patience.reconnect + SLOWEST_RETRY < ttl, "a leader that was lucky is informed before this node is back"


def test_a_text_is_masked_before_it_is_cut_for_the_store():
    for size in range(20, 60):
        assert SECRET[:3] not in storable(f"cannot reach s://ann:{SECRET}@db, Bearer\n{SECRET}", size)
