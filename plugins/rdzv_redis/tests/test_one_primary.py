"""All nodes of a run use one primary, whatever one Sentinel or one node of a cluster says."""

from __future__ import annotations

import socket
import time
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from itertools import combinations
from types import SimpleNamespace

import pytest
import redis
import trustme
from rdzv_redis import RedisServer
from rdzv_redis.cluster import Cluster, _View
from rdzv_redis.sentinels import View, _ask_for_view, _is_second_primary, elect
from rdzv_redis.witnesses import Witness
from rdzv_testing.proxy import FaultProxy
from redis.crc import key_slot

from rdzv_core.endpoint import Address
from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.dialling import NoThreadError

from .deployments import NEVER, Sentinel, Sentinels, until, valkey_binary

LONG = 600.0
A, B, C = (Address(host=host, port=1) for host in "abc")


@pytest.fixture(autouse=True)
def one_try(monkeypatch):
    monkeypatch.setattr("rdzv_redis.link.Backoff.next", lambda _: LONG)


@pytest.fixture
def start():
    with ExitStack() as stack:
        yield lambda kind=RedisServer, **how: stack.enter_context(kind(**{"binary": valkey_binary()} | how))


@pytest.fixture
def sentinel_of(start):
    def sentinel_of(server, **where):
        sentinel = start(Sentinel, **where)
        if server:
            ask(sentinel, "SENTINEL", "MONITOR", "jobs", server.host, server.port, 2)
        return sentinel

    return sentinel_of


@pytest.fixture
def dns(monkeypatch):
    """Names with their addresses. ``seconds`` is how long a look-up takes."""
    names, real = {"seconds": 0}, socket.getaddrinfo

    def look_up(host, *more, flags=0, **how):
        if host not in names or flags:
            return real(host, *more, flags=flags, **how) if flags else real(host, *more, **how)
        time.sleep(names["seconds"])
        return [one for ip in names[host] for one in real(ip, *more, **how)]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    return names


def ask(server, *command):
    with redis.Redis(server.host, server.port, socket_timeout=60) as client:
        return client.execute_command(*command)


def url(*sentinels):
    return f"redis+sentinel://{','.join(one.endpoint for one in sentinels)}/jobs"


def outage(call):
    """The text of an error that a node outlives."""
    with pytest.raises(RendezvousConnectionError) as caught:
        call()
    assert not caught.value.permanent
    return str(caught.value)


def works(call):
    with suppress(RendezvousConnectionError):
        return call()


def disconnect(backend):
    backend._link._connections.get().stream.close()


# --- Sentinels


@pytest.mark.parametrize(
    ("said", "chosen"),
    [
        ([(A, 0), (A, 0), None], A),
        ([(A, 0), None, None], None),
        ([(A, 0), (B, 0)], None),
        ([(A, 0), (A, 0), (B, 1)], B),  # a failover has begun
        ([(A, 0), (B, 1), None], B),
        ([(A, 0), (A, 0), (C, 9)], A),  # the epoch of a stranger
        ([(A, None), (A, None), (B, 1)], A),
    ],
)
def test_primary_is_elected_by_sentinel_majority_and_epoch(said, chosen):
    views = [
        View(id=n, primary=one[0], epoch=one[1], replicas=(B,)) if one else OSError() for n, one in enumerate(said)
    ]
    assert next((view.primary for view in elect(dict(enumerate(views)))), None) == chosen


def test_a_new_node_waits_only_while_a_former_replica_takes_writes(start, connect):
    primary, former_replica = start(), start()
    ask(former_replica, "ACL", "SETUSER", "default", "-slaveof", "-replicaof")  # the Sentinel would demote it
    address = f"{former_replica.host} {former_replica.port}"
    settings = f"--sentinel monitor jobs {primary.host} {primary.port} 2 --sentinel known-replica jobs {address}"
    sentinel = start(Sentinel, arguments=settings.split())

    assert f"{former_replica.endpoint} is a primary too" in outage(connect(url(sentinel)).count)

    ask(former_replica, "CONFIG", "SET", "min-replicas-to-write", 1)
    until("it joins", lambda: works(connect(url(sentinel)).roster))


def test_primary_named_by_a_minority_of_sentinels_is_never_used(start, sentinel_of, connect):
    ours, other = start(), start()
    sentinels = [sentinel_of(other), sentinel_of(ours), sentinel_of(ours)]
    nodes = [connect(url(*sentinels)) for _ in range(12)]

    assert sum(node.announce(f"n{n}", 1, b"", LONG).leads for n, node in enumerate(nodes)) == 1
    (failure,) = (one.text for one in nodes[0].examine(2) if one.level == "failure")
    assert f"{sentinels[0].endpoint}: the primary is {other.endpoint}" in failure

    sentinels[1].kill()
    assert "the Sentinels disagree" in outage(connect(url(*sentinels)).count)
    with FaultProxy(sentinels[0].host, sentinels[0].port) as second_address:
        assert "the Sentinels disagree" in outage(connect(url(second_address, *sentinels[::2])).count)

    sentinels[2].kill()
    disconnect(nodes[0])
    assert "too few Sentinels answer" in outage(nodes[0].count)
    assert not ask(other, "DBSIZE")


def test_foreign_sentinel_at_a_known_address_neither_ends_nor_moves_a_job(start, sentinel_of, connect):
    ours, other = start(), start()
    first, second, stranger = sentinel_of(ours), sentinel_of(ours), sentinel_of(other)
    with FaultProxy(first.host, first.port) as address:
        of_two, of_one = connect(url(address, second)), connect(url(address))
        of_two.announce("n1", 1, b"", LONG)
        assert of_one.count() == 1

        address.lead_to(stranger.host, stranger.port)
        disconnect(of_two)
        assert of_two.count() == 1

        disconnect(of_one)
        assert f"{ours.endpoint} is a primary too" in outage(of_one.count)


def test_sentinels_are_queried_at_every_address_of_a_dns_name(start, sentinel_of, connect, dns):
    ours, first = start(), sentinel_of(start())
    dns["all.test"] = ["127.0.0.1", "127.0.0.2", "127.0.0.3", "::1"]
    for host in dns["all.test"][1:3]:
        sentinel_of(ours, host=host, port=first.port)
    connect(f"redis+sentinel://all.test:{first.port}/jobs").set_state(b"state")
    assert ask(ours, "DBSIZE")


def test_a_sentinel_that_is_not_configured_ends_no_job(valkey, sentinel_of, connect):
    new, old = sentinel_of(None), sentinel_of(valkey)
    node = connect(url(new, old))
    assert node.count() == 0
    old.kill()
    assert "monitors no service" in outage(connect(url(new, old)).count)
    old.start()
    disconnect(node)
    with pytest.raises(RendezvousConnectionError, match="monitors no service"):  # an outage, for a node of a job
        node.count()


def test_node_reconnects_to_its_known_primary_without_a_sentinel_majority(valkey, sentinel_of, connect):
    sentinels = [sentinel_of(valkey) for _ in range(3)]
    node = connect(url(*sentinels))
    node.count()
    sentinels[0].kill()
    sentinels[1].kill()
    disconnect(node)
    assert node.count() == 0
    outage(connect(url(*sentinels)).count)


def test_one_of_two_listed_sentinels_is_not_enough_if_it_knows_no_other(start, sentinel_of, connect):
    """With a quorum of 1 it claims a majority, and so would the other one, for another primary."""
    alone, gone = sentinel_of(start()), sentinel_of(None)
    ask(alone, "SENTINEL", "SET", "jobs", "quorum", 1)
    gone.kill()
    assert "too few Sentinels answer" in outage(connect(url(alone, gone)).count)


def test_the_doctor_warns_of_a_listed_sentinel_that_names_no_primary(start, sentinel_of, connect):
    primary = start()
    three = [sentinel_of(primary) for _ in range(3)]
    for listed, level in ((three, "ok"), (three[:2], "warning"), ([*three, sentinel_of(None)], "warning")):
        assert [one.level for one in connect(url(*listed)).examine(2) if one.check == "sentinels"] == [level]


def test_the_doctor_counts_the_replicas_behind_sentinels_without_info(start, sentinel_of, connect):
    primary = start()
    ask(primary, "ACL", "SETUSER", "ann", "on", ">word", "~*", "&*", "+@all", "-info")
    node = connect(url(sentinel_of(primary)), redis_username="ann", redis_password="word")
    (finding,) = (one for one in node.examine(2) if one.check == "failover")
    assert finding.level == "warning"
    assert "no replica" in finding.text


def test_sentinel_user_needs_only_get_master_addr_by_name(valkey, sentinel_of, connect):
    sentinel = sentinel_of(valkey)
    ask(sentinel, "ACL", "SETUSER", "default", "-@all", "+sentinel|get-master-addr-by-name")
    assert connect(url(sentinel)).count() == 0


@pytest.mark.parametrize(("protocol", "arguments"), [(3, []), (2, []), (3, ["--rename-command", "HELLO", ""])])
def test_a_replica_is_not_taken_for_the_primary(start, sentinel_of, connect, protocol, arguments):
    gone = start()
    replica = start(arguments=["--replicaof", gone.host, str(gone.port), *arguments])
    assert "is a replica now" in outage(connect(url(sentinel_of(replica)), redis_protocol=protocol).count)


def test_a_node_behind_sentinels_keeps_resp3(start, sentinel_of, connect):
    primary = start()
    node = connect(url(sentinel_of(primary)), redis_protocol=3)
    assert node._link.command("ask", "CLIENT", "INFO").count(b" resp=3") == 1


@pytest.mark.before_release
@pytest.mark.slow
def test_one_of_two_listed_sentinels_is_enough_if_it_reaches_a_majority(sentinels, sentinel_of, connect):
    (gone := sentinel_of(None)).kill()
    listed = sentinels.url().replace(sentinels.where, f"{sentinels.address(gone, sentinels.sentinels[0])}/jobs")
    assert connect(listed).count() == 0


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.timeout(240)
def test_a_new_node_waits_while_the_old_primary_takes_writes(connect, run_id):
    with Sentinels() as servers:
        old, early, late = servers.primary(run_id), connect(servers.url()), connect(servers.url())
        early.announce("early", 1, b"", LONG)
        servers.wait_for_replicas()

        servers.ask(old, "ACL", "SETUSER", "peer", "-slaveof", "-replicaof")  # Sentinels would demote it in 10 s
        until("the failover begins", lambda: servers.ask(servers.sentinels[0], "SENTINEL", "FAILOVER", "jobs"))
        until("all name another primary", lambda: old.port not in servers._named())
        assert f"{old.endpoint} is a primary too" in outage(late.count)

        servers.ask(old, "CONFIG", "SET", "min-replicas-to-write", 3)
        until("it joins", lambda: works(lambda: late.announce("late", 1, b"", LONG)))
        until("the other follows", lambda: works(lambda: early.keep_alive("early", 1, LONG)))
        assert early.count() == 2


@pytest.mark.slow
def test_sentinel_discovery_succeeds_with_slow_dns(valkey, sentinel_of, connect, dns):
    dns.update({"slow.test": ["127.0.0.1"], "seconds": 0.8})
    names = ",".join(f"slow.test:{sentinel_of(valkey).port}" for _ in range(3))
    node = connect(f"redis+sentinel://{names}/jobs", read_timeout=2)
    until("a call is in time", lambda: works(node.roster))


@pytest.mark.slow
@pytest.mark.needs_redis_server
def test_certificate_of_the_primary_may_match_any_hostname_in_the_endpoint(start, sentinel_of, connect, dns, tmp_path):
    dns.update({"first.test": ["127.0.0.1"], "second.test": ["127.0.0.1"]})
    authority, ca, both = trustme.CA(), tmp_path / "ca.pem", tmp_path / "both.pem"
    authority.cert_pem.write_to_path(ca)
    authority.issue_cert("second.test").private_key_and_cert_chain_pem.write_to_path(both)
    server = start(binary="redis-server", tls_cert=both, tls_key=both, tls_ca=ca)
    endpoint = f"rediss+sentinel://first.test:{sentinel_of(server).port},second.test:{sentinel_of(server).port}/jobs"
    assert connect(endpoint, ssl_ca_certs=str(ca), ssl_certfile=str(both), sentinel_tls=False).count() == 0


# --- clusters


def view_of(*nodes):
    return _View(ids={node: node.host.encode() for node in nodes})


@pytest.mark.parametrize(
    ("known", "said", "is_final", "chosen"),
    [
        ((), [(A, B), (A, B), None], False, (A, B)),  # a majority needs no further answer
        ((), [(A, B), None, (C,)], True, (A, B)),  # a seed that is down counts for the cluster that lists it
        ((), [(A,), None, (C,)], True, None),
        ((), [(A,), None, None], False, None),
        ((), [(A,), None, None], True, (A,)),
        ((C,), [(A, B), (A, B), None], False, None),  # the known cluster may still answer
        ((C,), [(A, B), (A, B), None], True, (A, B)),
        ((C,), [(A, B), (A, B), (C,)], False, (C,)),
    ],
)
def test_cluster_is_chosen_by_known_nodes_or_a_majority_of_seeds(known, said, is_final, chosen):
    cluster, seeds = Cluster(dialler=None), (A, B, C)
    cluster._known = view_of(*known)
    answers = {
        Witness(seed): view_of(*nodes) if nodes else TimeoutError() for seed, nodes in zip(seeds, said, strict=True)
    }
    view = cluster._choose_view(seeds, answers, is_final=is_final)
    assert (view and tuple(view.ids)) == chosen


@pytest.fixture(scope="module")
def two_primaries():
    """A small cluster. The first server has the runs "b" and "c", and the second has "a"."""
    settings = ["--cluster-enabled", "yes", "--cluster-node-timeout", str(NEVER), "--cluster-announce-ip", "127.0.0.1"]
    with ExitStack() as stack:
        servers = [stack.enter_context(RedisServer(binary=valkey_binary(), arguments=settings)) for _ in range(2)]
        for number, server in enumerate(servers):
            ask(server, "CLUSTER", "SET-CONFIG-EPOCH", number + 1)
            ask(server, "CLUSTER", "ADDSLOTSRANGE", 8192 * number, 8192 * number + 8191)
        ask(servers[0], "CLUSTER", "MEET", servers[1].host, servers[1].port)
        until("it is up", lambda: all(b"state:ok" in ask(server, "CLUSTER", "INFO") for server in servers))
        yield servers


def test_runs_are_stored_and_listed_on_each_primary(two_primaries, connect):
    endpoint = f"redis+cluster://localhost:{two_primaries[0].port}?key_prefix=listed"
    for run, primary in zip("ba", two_primaries, strict=True):
        node = connect(endpoint, run=run)
        assert node.get_state() is None
        node.set_state(b"state")
        assert f"(server {primary.endpoint})" in str(node._link), "the address that the cluster announces"
    assert connect(endpoint).runs() == ("a", "b")


def test_backend_from_a_redis_cluster_client_reaches_each_primary(two_primaries, connect):
    with redis.RedisCluster(two_primaries[0].host, two_primaries[0].port, socket_timeout=60) as client:
        assert [connect(client, run=run).count() for run in "ab"] == [0, 0]


def test_a_subscription_with_resp2_follows_its_slot(two_primaries, connect, monkeypatch):
    monkeypatch.setattr("rdzv_redis.link.Backoff.next", lambda _: 0.01)
    old, new = two_primaries
    node = connect(f"redis+cluster://{old.endpoint}", run="c", redis_protocol=2)
    assert node.count() == 0

    for server in (new, old):
        ask(server, "CLUSTER", "SETSLOT", key_slot(b"c"), "NODE", ask(new, "CLUSTER", "MYID"))

    assert node.wait_state(None, 0.0) is None


def become_a_cluster(server):
    ask(server, "CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    until("it is up", lambda: b"state:ok" in ask(server, "CLUSTER", "INFO"))


@pytest.mark.before_release
@pytest.mark.slow
def test_nodes_ignore_a_seed_that_leads_to_another_cluster(cluster, start, connect):
    stranger, ours = start(arguments=["--cluster-enabled", "yes"]), cluster.servers[0]
    ask(stranger, "ACL", "SETUSER", "trainer", "on", ">PASSWORD", "~*", "&*", "+@all")
    with FaultProxy(ours.host, ours.port) as seed:
        endpoint = f"redis+cluster://trainer:PASSWORD@{seed.endpoint}"
        node = connect(endpoint)
        node.announce("n1", 1, b"", LONG)

        seed.lead_to(stranger.host, stranger.port)
        for change in (lambda _: "it is still empty", become_a_cluster):
            change(stranger)
            for _ in range(20):
                disconnect(node)
                assert node.count() == connect(f"{endpoint},{cluster.address(*cluster.servers[:2])}").count() == 1

        assert "do not agree on one cluster" in outage(connect(f"{endpoint},{ours.endpoint}").count)


@pytest.mark.before_release
@pytest.mark.slow
def test_node_accepts_a_recreated_cluster_only_when_no_known_server_is_left(start, connect):
    settings = ["--cluster-enabled", "yes", "--cluster-require-full-coverage", "no"]
    ours, second, other = servers = [start(arguments=settings) for _ in range(3)]
    for server, slots in zip(servers, [(0, 5000), (5001, 9000), (9001, 16383)], strict=True):
        ask(server, "CLUSTER", "ADDSLOTSRANGE", *slots)
    for server, met in combinations(servers, 2):
        ask(server, "CLUSTER", "MEET", met.host, met.port)
    until("all know all", lambda: all(len(ask(server, "CLUSTER", "SLOTS")) == 3 for server in servers))

    here, there = (connect(f"redis+cluster://{ours.endpoint}", run=run) for run in "ba")  # slots 3300 and 15495
    until("both work", lambda: works(here.roster) and works(there.roster))

    other.stop()
    other.start()
    become_a_cluster(other)
    until("it is listed with port 0", lambda: b"noaddr" in ask(ours, "CLUSTER", "NODES"))
    disconnect(here)
    until("the other shards work", lambda: works(here.roster))
    outage(there.count)

    second.stop()
    ours.stop()
    ours.start()
    become_a_cluster(ours)
    assert there.set_state(b"state")[2], "no known node is left, so the endpoint counts, as for a new node"
    assert (ask(ours, "DBSIZE"), ask(other, "DBSIZE")) == (1, 0)


def test_a_sentinel_api_without_epochs_names_its_primary():
    """Redis Enterprise's discovery service has only a part of the Sentinels' commands and fields."""
    master = [b"name", b"jobs", b"ip", b"a", b"port", b"1", b"flags", b"master", b"num-other-sentinels", b"0"]
    stream = SimpleNamespace(
        ask=lambda *_: [b"a", b"1"],
        ask_if_allowed=lambda _deadline, _sentinel, question, *_: master if question == "MASTER" else None,
        connection=SimpleNamespace(host="b"),
    )

    view = _ask_for_view("jobs", stream, B, LONG)

    assert (view.primary, view.epoch) == (A, None)


def test_rival_that_was_not_tried_for_lack_of_a_thread_does_not_count_as_down():
    untried, refused = Future(), Future()
    untried.set_exception(NoThreadError("can't start new thread"))
    refused.set_exception(ConnectionRefusedError())

    assert not _is_second_primary(B, refused, [], primary_at=("a", 1))
    with pytest.raises(NoThreadError):
        _is_second_primary(B, untried, [], primary_at=("a", 1))
