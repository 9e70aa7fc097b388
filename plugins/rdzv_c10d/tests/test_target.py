"""Which endpoints are accepted, for one node and for several."""

from __future__ import annotations

import pytest
from rdzv_c10d.options import C10D_OPTIONS
from rdzv_c10d.target import Target, target_of

from rdzv_core.options import read_options


def target(text: str, max_nodes: int = 2, **options: object) -> Target:
    return target_of(text, max_nodes, read_options(C10D_OPTIONS, config=options))


@pytest.mark.parametrize(
    ("text", "addresses"),
    [
        ("192.0.2.16", ["192.0.2.16:29400"]),
        ("192.0.2.16:1234", ["192.0.2.16:1234"]),
        ("[2001:db8::1]:29400", ["[2001:db8::1]:29400"]),
        ("[2001:db8::1]", ["[2001:db8::1]:29400"]),
        ("2001:db8::1", ["[2001:db8::1]:29400"]),
        ("my_host:29400", ["my_host:29400"]),
        (" h:1 ", ["h:1"]),
        ("h1:29400,h2:29401", ["h1:29400", "h2:29401"]),
        ("h1,h2", ["h1:29400", "h2:29400"]),
    ],
)
def test_multi_node_endpoints_are_parsed_into_addresses(text, addresses):
    assert [str(address) for address in target(text).addresses] == addresses


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("", "is empty"),
        ("  ", "is empty"),
        (":8080", "host part is empty"),
        ("h:65536", "65535"),
        ("h:abc", "65535"),
        ("h1,h2/prefix", "cannot be used"),
        ("localhost:0", "port 0"),
        ("h:0", "port 0"),
        ("h:1,h:1", "twice"),
    ],
)
def test_unusable_multi_node_endpoints_are_rejected(text, said):
    with pytest.raises(ValueError, match=said):
        target(text)


@pytest.mark.parametrize("text", ["", "localhost", "localhost:0", "127.0.0.1", "[::1]"])
def test_one_node_gets_a_free_port(text):
    assert [address.port for address in target(text, max_nodes=1).addresses] == [0]


def test_one_node_may_ask_for_a_port_or_an_address():
    assert str(target("localhost:1234", max_nodes=1)) == "localhost:1234"
    assert str(target("h", max_nodes=1)) == "h:29400"


@pytest.mark.parametrize(
    ("text", "nodes", "local_addr", "is_open"),
    [
        ("localhost:29400", 2, None, True),
        (' "c10d://LocalHost"\n', 2, None, True),
        ("127.0.0.1", 2, "192.0.2.1", True),
        ("localhost", 1, None, False),
        ("localhost", 2, "127.0.0.1", False),
        ("127.0.0.1", 2, None, False),
        ("node0", 2, "192.0.2.1", False),
    ],
)
def test_localhost_store_opens_to_other_machines_depending_on_nodes_and_local_addr(text, nodes, local_addr, is_open):
    options = {"is_host": None, "failover_timeout": 3.0, "use_libuv": None}
    assert target_of(text, nodes, options, local_addr).opens_localhost is is_open
