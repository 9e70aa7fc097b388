"""A store at any port, as with ``--standalone``, does not need an ephemeral port."""

import pytest
from rdzv_c10d.hosted import _listen

from rdzv_core.endpoint import Address
from tests.shortages import no_ephemeral_ports


def test_store_at_any_port_listens_although_the_ephemeral_ports_are_used_up():
    with no_ephemeral_ports(), _listen(Address(host="localhost", port=0)) as listener:
        host, port = listener.getsockname()
    assert host == "127.0.0.1"
    assert 61000 <= port < 62000


def test_store_at_a_given_port_that_is_taken_takes_no_other():
    with _listen(Address(host="localhost", port=0)) as taken, pytest.raises(OSError, match="in use"):
        _listen(Address(host="localhost", port=taken.getsockname()[1]))
