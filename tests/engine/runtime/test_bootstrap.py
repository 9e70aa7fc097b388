"""Rank 0's store: a new one for each round, at an address that the others can reach."""

from __future__ import annotations

import errno
import gc
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import timedelta
from functools import partial
from typing import Any

import pytest
from rdzv_testing.memory import MemoryBackend
from rdzv_testing.suite import Waiting, together

from rdzv_core.api import RendezvousInfo
from rdzv_core.endpoint import Endpoint, parse_endpoint
from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.events import RoundGivenUp
from rdzv_core.kit import tcp_store
from rdzv_core.kit.tcp_store import listen_at, listen_everywhere, serve_tcp_store
from rdzv_engine.machine.follow import Assignment
from rdzv_engine.machine.state.register import Bootstrap
from rdzv_engine.runtime.bootstrap import TCPBootstrap, shares_agent_store
from rdzv_engine.runtime.handler import DynamicRendezvousHandler
from rdzv_engine.runtime.localhost import check_own_address, own_address
from tests.engine.runtime.handlers import PATIENT, RUN, SOON, HandlerCluster, HandlerNode
from tests.engine.runtime.tcp_stores import HERE, assignment, tcp
from tests.jobs.old_torch import NEEDS_STORE_WITHOUT_LIBUV
from tests.shortages import no_ephemeral_ports


@pytest.fixture
def rank0() -> Iterator[TCPBootstrap]:
    stores = tcp()
    yield stores
    stores.close()


def accepts(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HERE, port)) == 0


# --- TCPStores ------------------------------------------------------------------------------------------------


@pytest.mark.needs_torch
def test_members_of_a_round_share_what_they_write(rank0: TCPBootstrap):
    address = rank0.host(assignment(1))
    mine, theirs = rank0.connect(assignment(1), address), tcp().connect(assignment(1, rank=1), address)
    theirs.set("key", "value")
    assert mine.get("key") == b"value"
    assert mine.timeout == timedelta(seconds=SOON)


@pytest.mark.needs_torch
def test_single_node_store_listens_only_on_its_address_and_localhost():
    stores, alone = tcp(local_addr="127.0.0.2"), Assignment(life="life", round=1, round_id="id", rank=0, member_count=1)
    address = stores.host(alone)
    stores.connect(alone, address).set("key", value := "x" * 1_000_000)
    assert tcp().connect(alone, Bootstrap(addr="localhost", port=address.port)).get("key") == value.encode()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.3", address.port))
    stores.close()
    assert not accepts(address.port)


@pytest.mark.needs_torch
def test_the_port_after_master_port_stays_free_for_the_program(cluster: HandlerCluster):
    own, options = "127.0.26.4", {"bootstrap_ports": "9500-9599", "last_call_timeout": 0.01}
    handler = DynamicRendezvousHandler.from_backend(
        RUN, None, MemoryBackend(cluster.store, RUN), 1, 2, own, options=options
    )
    for _ in range(3):
        socket.create_server((own, handler.next_rendezvous().bootstrap_store_info.master_port + 1)).close()
    handler.shutdown()


@pytest.mark.needs_torch
def test_round_is_retried_if_its_store_dies_before_sharing_the_worker_address(cluster: HandlerCluster, monkeypatch):
    """With stores of their own for workers, rank 0 tells where by the round's store; it may die before it does."""
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")

    class Dead:
        """A store whose host has gone."""

        def get(self, key: str) -> bytes:
            raise ConnectionResetError("Connection reset by peer")

        def set(self, key: str, value: bytes) -> None:
            raise ConnectionResetError("Connection reset by peer")

    class DiesInRound1(TCPBootstrap):
        def connect(self, assignment: Assignment, address: Bootstrap) -> Any:
            return Dead() if assignment.round == 1 else super().connect(assignment, address)

    nodes = [cluster.node(2, 2, HERE, stores=DiesInRound1(run_id=RUN, local_addr=HERE, timeout=SOON)) for _ in range(2)]
    rounds: dict[HandlerNode, int] = {}

    def met() -> bool:
        return len(rounds) == 2 and len(set(rounds.values())) == 1

    def meet(node: HandlerNode) -> RendezvousInfo:
        """Join again when it is told to, as a launcher does: one may be seated anew before the other has given up."""
        while True:
            info = node.handler.next_rendezvous()
            rounds[node] = node.handler._session.follower.stage.assignment.round
            cluster.until("both are in a round", lambda: met() or node.handler.num_nodes_waiting() > 0)
            if met():
                return info

    assert {info.world_size for info in together([partial(meet, node) for node in nodes])} == {2}
    reasons = [event.reason for node in nodes for event in node.events if isinstance(event, RoundGivenUp)]
    assert any("the TCPStore of round 1 could not be reached: Connection reset by peer" in reason for reason in reasons)
    assert cluster.register.round >= 2


@pytest.mark.needs_torch
def test_each_round_has_a_new_server_also_when_rank_0_stays(rank0: TCPBootstrap):
    """torch's c10d keeps it: restarted workers then meet the keys of those before them, and hang."""
    ports = []
    for number in (1, 2):
        address = rank0.host(assignment(number))
        store = rank0.connect(assignment(number), address)
        assert not store.check(["key"])
        store.set("key", "old")
        ports.append(address.port)
    assert ports[0] != ports[1]
    assert all(accepts(port) for port in ports), "workers of the last round may still be talking to it"


@pytest.mark.needs_torch
def test_late_connection_to_an_abandoned_round_closes_no_newer_store(rank0: TCPBootstrap):
    other = tcp()
    slow = other.host(assignment(1))
    ours = rank0.host(assignment(2))

    rank0.connect(assignment(1, rank=1), slow)
    gc.collect()
    assert accepts(ours.port)

    rank0.connect(assignment(2), ours)
    rank0.connect(assignment(1, rank=1), slow)
    later = rank0.host(assignment(3))
    gc.collect()
    assert accepts(ours.port), "that of the round before may still be in use"
    assert accepts(later.port)

    other.close()


@pytest.mark.needs_torch
def test_shared_store_isolates_keys_by_run_and_round():
    from torch.distributed import HashStore

    shared = HashStore()
    first = tcp(store=shared).connect(assignment(1), Bootstrap(addr=HERE, port=1))
    first.set("key", "value")
    again = Assignment(life="life", round=1, round_id="another", rank=0, member_count=2)
    for stores, place in (
        (tcp(store=shared), assignment(2)),
        (tcp("job-8", store=shared), assignment(1)),
        (tcp(store=shared), again),
    ):
        assert not stores.connect(place, Bootstrap(addr=HERE, port=1)).check(["key"])
    assert tcp(store=shared).connect(assignment(1, rank=1), Bootstrap(addr=HERE, port=1)).check(["key"])


@pytest.mark.needs_torch
def test_a_store_of_the_callers_is_used_in_place_of_rank_0s(cluster: HandlerCluster):
    from torch.distributed import HashStore

    shared = HashStore()
    (info,) = cluster.meet(cluster.node(1, 1, HERE, stores=tcp(store=shared)))
    info.store.set("key", "value")
    assert shared.num_keys() == 1


@pytest.mark.needs_torch
def test_handlers_meet_over_tcp_stores(cluster: HandlerCluster):
    nodes = [cluster.node(2, 2, HERE, stores=tcp()) for _ in range(2)]
    ports = set()
    for _ in range(2):
        infos = cluster.meet(*nodes)
        assert not any(info.store.check(["key"]) for info in infos)
        infos[0].store.set("key", "value")
        assert infos[1].store.get("key") == b"value"
        ports.add(infos[0].bootstrap_store_info.master_port)
        assert infos[0].bootstrap_store_info.master_addr == HERE
    assert len(ports) == 2


@pytest.mark.needs_torch
def test_workers_may_be_told_to_open_a_store_of_their_own(cluster: HandlerCluster, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    nodes = [cluster.node(2, 2, HERE, stores=tcp()) for _ in range(2)]
    infos = cluster.meet(*nodes)
    told = {(i.bootstrap_store_info.master_addr, i.bootstrap_store_info.master_port) for i in infos}
    assert len(told) == 1, "all learn the same"
    ((_, port),) = told
    assert port != cluster.register.rank_0_address.port
    assert not nodes[0].handler.use_agent_store


@pytest.mark.needs_torch
def test_open_file_limit_check_discounts_the_previous_rounds_store(rank0: TCPBootstrap, monkeypatch):
    rank0.connect(assignment(1), rank0.host(assignment(1)))
    monkeypatch.setattr("rdzv_engine.runtime.bootstrap.raise_file_limit", lambda: 1024)
    monkeypatch.setattr("rdzv_engine.runtime.bootstrap.count_open_files", lambda: 1020)
    assert accepts(rank0.host(assignment(2)).port)

    with pytest.raises(RendezvousConnectionError, match="1024") as told:
        tcp().host(assignment(2))
    assert told.value.permanent


# --- ports that a firewall lets through -----------------------------------------------------------------------


@pytest.fixture
def free_ports() -> Iterator[range]:
    """Three neighbours that are free, and stay so: tests that run at the same time look for others.

    The port before them is taken as long as they are in use. The system itself gives out higher numbers only.
    """
    for taken in range(20_000, 32_000, 4):
        ports = range(taken + 1, taken + 4)
        with ExitStack() as stack:
            try:
                stack.enter_context(listen_everywhere(taken))
                for port in ports:
                    listen_everywhere(port).close()
            except OSError:
                continue
            yield ports
            return
    raise AssertionError("no three neighbouring ports are free")


def test_where_ipv6_is_switched_off_ipv4_is_listened_on_alone(monkeypatch: pytest.MonkeyPatch):
    def without_ipv6(address: Any, *, family: int = socket.AF_INET, **more: Any) -> socket.socket:
        if family == socket.AF_INET6:
            raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
        return real(address, family=family, **more)

    real = socket.create_server
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: True)
    monkeypatch.setattr(socket, "create_server", without_ipv6)
    with listen_everywhere(0) as listener:
        assert listener.family == socket.AF_INET


@pytest.mark.needs_torch
@NEEDS_STORE_WITHOUT_LIBUV
def test_a_socket_that_libuv_does_not_take_is_not_left_open(free_ports: range, monkeypatch: pytest.MonkeyPatch):
    """A torch may refuse libuv, and forget the socket. The port would be lost for good."""
    import torch.distributed as dist

    def refuse_libuv(*args: Any, **options: Any) -> Any:
        asked.append(options.get("use_libuv"))
        if options.get("use_libuv") is not False:
            raise NotImplementedError("The libuv TCPStore backend does not support initialization with an listen fd.")
        return real(*args, **options)

    real, asked = dist.TCPStore, []
    monkeypatch.setattr(dist, "TCPStore", refuse_libuv)
    monkeypatch.setattr(tcp_store, "_libuv_refused", threading.Event())
    for port in free_ports[:2]:
        server = serve_tcp_store(HERE, listen_everywhere(port), timeout=timedelta(seconds=SOON))
        server.set("key", "value")
        del server
    gc.collect()
    for port in free_ports[:2]:
        listen_everywhere(port).close()
    assert asked == [None, False, False], "it is not asked again what it has refused"


@pytest.mark.needs_torch
def test_stores_open_at_the_ports_that_were_allowed(free_ports: range):
    stores = tcp(ports=free_ports[:2])
    found = []

    for number in (1, 2, 3, 4):
        given_up = stores.host(assignment(number, round_id=f"given-up-{number}"))
        assert given_up.port in free_ports
        address = stores.host(assignment(number))
        found.append(address.port)
        mine, theirs = stores.connect(assignment(number), address), tcp().connect(assignment(number, rank=1), address)
        theirs.set("key", "value")
        assert mine.get("key") == b"value"
        del mine, theirs
        gc.collect()

    assert found == [*free_ports[:2], *free_ports[:2]], "that of the round before the last is free again"
    assert [accepts(port) for port in free_ports] == [True, True, False]

    stores.close()
    gc.collect()
    assert not any(accepts(port) for port in free_ports)


@pytest.mark.needs_torch
def test_error_for_exhausted_bootstrap_ports_says_how_many_are_needed(free_ports: range, cluster: HandlerCluster):
    with ExitStack() as others:
        for port in free_ports[:2]:
            others.enter_context(listen_everywhere(port))
        node = cluster.node(1, 1, HERE, stores=tcp(ports=free_ports[:2]))

        with pytest.raises(RendezvousConnectionError) as told:
            node.joins().result(within=SOON)

    text = told.value.message
    assert f"no port of bootstrap_ports ({free_ports[0]}-{free_ports[1]}) is free on this machine" in text
    assert "Address already in use" in text
    assert "allow at least two for each agent of a machine" in text
    assert told.value.permanent


@pytest.mark.needs_torch
def test_the_port_for_workers_is_an_allowed_one(
    free_ports: range, cluster: HandlerCluster, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    (info,) = cluster.meet(cluster.node(1, 1, HERE, stores=tcp(ports=free_ports)))
    assert info.bootstrap_store_info.master_port in free_ports
    assert info.bootstrap_store_info.master_port != cluster.register.rank_0_address.port


@pytest.mark.needs_torch
def test_only_rank_0_needs_a_free_port_for_the_workers(rank0: TCPBootstrap):
    from torch.distributed import HashStore

    store = HashStore()
    address = rank0.address_for_workers(assignment(1), store)
    with listen_everywhere(0) as taken:
        port = taken.getsockname()[1]
        assert tcp(ports=range(port, port + 1)).address_for_workers(assignment(1, rank=1), store) == address


@pytest.mark.needs_torch
def test_master_port_lies_within_bootstrap_ports(free_ports: range, cluster: HandlerCluster):
    handler = DynamicRendezvousHandler.from_backend(
        RUN,
        None,
        MemoryBackend(cluster.store, RUN),
        1,
        1,
        HERE,
        options={**PATIENT, "bootstrap_ports": f"{free_ports[0]}-{free_ports[-1]}"},
    )

    assert handler.next_rendezvous().bootstrap_store_info.master_port in free_ports
    handler.shutdown()


@pytest.mark.parametrize(("said", "shares"), [(None, True), ("0", True), ("", True), ("true", True), ("1", False)])
def test_use_agent_store_follows_torchs_switch(cluster: HandlerCluster, monkeypatch: pytest.MonkeyPatch, said, shares):
    monkeypatch.delenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", raising=False)
    if said is not None:
        monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", said)
    assert shares_agent_store() is shares
    assert cluster.node(1, 1).handler.use_agent_store is shares


def test_missing_torch_error_says_what_to_install(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setitem(__import__("sys").modules, "torch.distributed", None)
    with pytest.raises(RendezvousConnectionError, match=r'pip install "rdzv-core\[torch\]"') as told:
        tcp().host(assignment(1))
    assert told.value.permanent


# --- what this machine is called ------------------------------------------------------------------------------


def test_a_local_addr_that_is_not_ours_is_refused_in_one_sentence(cluster: HandlerCluster):
    """torch's store would take seconds to say so, in thirty lines."""
    node = cluster.node(1, 1, "192.0.2.1", stores=tcp(local_addr="192.0.2.1"))
    with pytest.raises(RendezvousConnectionError) as told:
        node.joins().result(within=SOON)
    assert told.value.message.startswith("This machine cannot listen at its own address '192.0.2.1' (")
    assert "Give --local-addr an address of one of this machine's interfaces." in told.value.message
    assert told.value.permanent


@pytest.mark.parametrize("address", [HERE, "127.0.0.2", "localhost"])
def test_check_own_address_accepts_local_addresses(address: str):
    check_own_address(address)


@pytest.mark.parametrize("address", ["192.0.2.1", "no such name.invalid", ""])
def test_check_own_address_rejects_foreign_or_unresolvable_addresses(address: str, monkeypatch: pytest.MonkeyPatch):
    def resolve(host: str, *args: Any, **kwargs: Any) -> Any:
        if host == "192.0.2.1":
            return real(host, *args, **kwargs)
        raise socket.gaierror(-2, "Name or service not known")

    real = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    with pytest.raises(RendezvousConnectionError, match=f"cannot listen at its own address '{address}'"):
        check_own_address(address)


def at(*hosts: str) -> Endpoint:
    return parse_endpoint(",".join(hosts), default_port=6379, allow_list=True)


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Names and the addresses that they have; of others nothing is known. This machine has only loopback."""

    def resolve(host: str, *args: Any, **kwargs: Any) -> Any:
        if host not in known:
            raise socket.gaierror(-2, "Name or service not known")
        return real(known[host], *args, **kwargs)

    real, known = socket.getaddrinfo, {HERE: HERE, "127.0.0.9": "127.0.0.9", "localhost": HERE}
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr("rdzv_core.kit.interfaces._ipv4_interfaces", dict)
    monkeypatch.setattr("rdzv_core.kit.interfaces._ipv6_interfaces", dict)
    return known


@pytest.mark.parametrize(
    ("known", "listened_at"), [("192.0.2.7", "192.0.2.7"), ("127.0.1.1", "everywhere"), (HERE, "everywhere")]
)
def test_listener_binds_only_to_the_single_address_of_a_hostname(dns, monkeypatch, known: str, listened_at: str):
    """Loopback it may mean here alone, as in Debian's /etc/hosts."""
    dns["node-0"] = known
    monkeypatch.setattr(socket, "create_server", lambda address, **_: address[0])
    monkeypatch.setattr(tcp_store, "listen_everywhere", lambda port: "everywhere")
    assert listen_at("node-0", None) == listened_at


def test_listener_binds_only_to_the_normalized_ipv6_address(monkeypatch):
    monkeypatch.setattr(socket, "create_server", lambda address, **_: address[0])
    assert listen_at("0:0:0:0:0:0:0:1", None) == "::1"


@pytest.mark.parametrize("shared", [True, False])
def test_the_own_address_is_the_one_that_leads_to_the_store(dns, shared: bool):
    assert own_address(at(HERE), shared=shared) == HERE
    assert own_address(at("127.0.0.9:0"), shared=shared) == HERE
    assert own_address(at("localhost"), shared=shared) == HERE


@pytest.mark.parametrize("shared", [True, False])
def test_own_address_is_loopback_without_a_network_endpoint_or_default_route(dns, shared: bool):
    assert own_address(None, shared=shared) == HERE
    assert own_address(parse_endpoint("unix:///run/x", default_port=0, schemes=("unix",)), shared=shared) == HERE


@pytest.mark.parametrize(
    ("store", "shared", "source", "expected"),
    [
        ("localhost", True, "::1", HERE),
        ("localhost", False, "::1", HERE),
        ("[::1]", True, "::1", HERE),
        ("ip6-localhost", False, "::1", HERE),
        pytest.param(None, True, "::1", HERE, id="a folder, and a host name on loopback"),
        ("redis.example", True, "2001:db8::7", "2001:db8::7"),
        pytest.param(None, True, "2001:db8::7", "2001:db8::7", id="a folder, and a host name with IPv6"),
    ],
)
def test_the_own_address_is_ipv4_on_loopback_but_stays_ipv6_between_hosts(monkeypatch, store, shared, source, expected):
    monkeypatch.setattr("rdzv_core.kit.interfaces.source_address", lambda _: source)
    monkeypatch.setattr("rdzv_core.kit.interfaces.outer_address", lambda: None)
    endpoint = at(store) if store else None

    assert own_address(endpoint, shared=shared) == expected


def test_own_address_uses_the_second_endpoint_host_if_the_first_does_not_resolve(dns):
    dns["alpha.example"] = HERE
    assert own_address(at("zeta.example", "alpha.example"), shared=False) == HERE


def test_own_address_raises_a_temporary_error_if_the_endpoint_does_not_resolve(dns):
    with pytest.raises(RendezvousConnectionError) as told:
        own_address(at("zeta.example", "alpha.example"), shared=True)
    assert "there is no route to the backend at 'zeta.example:6379,alpha.example:6379'" in told.value.message
    assert "Name or service not known" in told.value.message
    assert "give --local-addr" in told.value.message
    assert not told.value.permanent, "DNS may know it in a moment"


def test_own_address_rejects_a_hostname_that_resolves_to_loopback_for_several_nodes(dns):
    """As 127.0.1.1 in Debian's /etc/hosts: the others would look for rank 0 at home."""
    dns["node-0"] = "127.0.1.1"
    with pytest.raises(RendezvousConnectionError) as told:
        own_address(at("node-0:29400"), shared=True)
    assert "'node-0' is this machine (127.0.0.1)" in told.value.message
    assert "Give --local-addr an address of one of its interfaces" in told.value.message
    assert told.value.permanent
    assert own_address(at("node-0:29400"), shared=False) == HERE
    dns["192.0.2.1"] = "127.0.0.5"  # stands in for a default route
    assert own_address(at("node-0:29400"), shared=True) == HERE


@pytest.mark.parametrize(("interfaces", "found"), [(["10.0.0.7"], "10.0.0.7"), (["10.0.0.7", "172.17.0.1"], None)])
def test_without_a_default_route_the_only_interface_has_the_own_address(dns, monkeypatch, interfaces, found):
    dns["node-0"] = "127.0.1.1"
    monkeypatch.setattr("rdzv_core.kit.interfaces._ipv4_interfaces", lambda: dict.fromkeys(interfaces, "eth0"))
    if found is not None:
        assert own_address(at("node-0:29400"), shared=True) == found
    else:
        with pytest.raises(RendezvousConnectionError, match="no default route"):
            own_address(at("node-0:29400"), shared=True)


@pytest.mark.needs_torch
def test_join_waits_until_the_stores_hostname_resolves(cluster: HandlerCluster, dns):
    endpoint, options = at("zeta.example"), {**PATIENT, "store_outage_timeout": 600}
    backend = MemoryBackend(cluster.store, RUN)
    handler = DynamicRendezvousHandler.from_backend(RUN, None, backend, 1, 1, endpoint=endpoint, options=options)

    try:
        joining = Waiting(handler.next_rendezvous)
        cluster.until("it has asked", lambda: any("there is no route" in line for line in handler.story))
        assert not cluster.records

        dns["zeta.example"] = HERE
        assert joining.result(within=SOON).bootstrap_store_info.master_addr == HERE
        assert [record.addr for record in cluster.records.values()] == [HERE]
    finally:
        handler.leave("the test is over")


def test_no_name_of_this_machine_is_looked_up(cluster: HandlerCluster, monkeypatch: pytest.MonkeyPatch):
    """A fully qualified name may take seconds to find, and may not be known to the others."""

    def slow(*args: Any) -> str:
        raise AssertionError("asked DNS for a name")

    for name in ("getfqdn", "gethostname", "gethostbyname", "gethostbyaddr", "getnameinfo"):
        monkeypatch.setattr(socket, name, slow)
    node = cluster.node(1, 1, options=PATIENT)
    assert cluster.meet(node)[0].world_size == 1


# --- used-up ephemeral ports ----------------------------------------------------------------------------------


@pytest.mark.needs_torch
@pytest.mark.parametrize("workers_open_store", ["0", "1"])
def test_rounds_form_although_the_ephemeral_ports_are_used_up(cluster: HandlerCluster, monkeypatch, workers_open_store):
    monkeypatch.setenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", workers_open_store)
    nodes = [cluster.node(2, 2, HERE, stores=tcp()) for _ in range(2)]
    with no_ephemeral_ports():
        for _ in range(2):
            (port,) = {info.bootstrap_store_info.master_port for info in cluster.meet(*nodes)}
            assert 61000 <= port < 62000


def test_foreign_address_is_rejected_although_the_ephemeral_ports_are_used_up():
    with no_ephemeral_ports(), pytest.raises(RendezvousConnectionError, match="--local-addr"):
        check_own_address("192.0.2.1")


def test_lack_of_file_descriptors_is_not_blamed_on_the_address(monkeypatch):
    def fail(*_):
        raise OSError(errno.EMFILE, "Too many open files")

    monkeypatch.setattr("rdzv_engine.runtime.localhost.probe_own_address", fail)
    with pytest.raises(RendezvousConnectionError, match="ulimit -Hn") as raised:
        check_own_address("127.0.0.1")
    assert "--local-addr" not in str(raised.value)
