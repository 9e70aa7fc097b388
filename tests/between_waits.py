"""More than the laws ask: a node's watcher connects to rank 0 between two waits, and must miss nothing meanwhile."""

from __future__ import annotations

import pytest
from rdzv_testing.conformance import Waiting

LONG = 600.0


class BetweenWaits:
    """Add it to the bases of a conformance class."""

    @pytest.mark.parametrize("writes", [False, True])
    def test_a_lease_that_is_given_up_between_two_waits_ends_one_later_wait(self, backend, other, writes):
        backend.announce("leader", 1, b"", LONG)
        _, written, _ = backend.set_state(b"a round")
        token = other.wait_state(None, LONG)[1]
        if writes:
            backend.set_state(b"its last decision", written)
        backend.withdraw("leader", 2, LONG)
        if writes:
            token = other.wait_state(token, LONG)[1]
        assert Waiting(lambda: other.wait_state(token, LONG)).result() is None
        assert Waiting(lambda: other.wait_state(token, LONG)).blocks()
