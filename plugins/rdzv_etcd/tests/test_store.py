"""EtcdStore compared with torch's HashStore, in a PrefixStore, and with failures."""

from __future__ import annotations

import time
import uuid
from contextlib import closing
from datetime import timedelta
from functools import partial
from unittest.mock import patch

import etcd
import pytest
from rdzv_etcd import create_backend, create_rdzv_handler
from rdzv_etcd.gateway import LONGEST_LEASE, Gateway, Watch, seconds_of
from rdzv_etcd.target import target_of
from rdzv_etcd.v2.library import clients_of
from rdzv_testing.conformance import Waiting, eventually, together
from rdzv_testing.proxy import FaultProxy

from rdzv_core import DynamicRendezvousHandler, RendezvousParameters
from tests.server_stores import ServerStoreLaws

pytestmark = [
    pytest.mark.needs_torch,
]

SHORT, LONG = timedelta(seconds=0.3), timedelta(seconds=60)


@pytest.fixture(autouse=True, scope="module")
def _torch():
    """Import the store late: without torch, these tests are deselected."""
    import torch.distributed
    from rdzv_etcd import EtcdStore as store

    global dist, EtcdStore
    dist, EtcdStore = torch.distributed, store


def by_v3(server, timeout=timedelta(seconds=10)):
    return EtcdStore(Gateway(target_of(server.endpoint, {}, {}).cluster), f"stores/{uuid.uuid4().hex}", timeout)


def by_v2(server, timeout=timedelta(seconds=10)):
    return EtcdStore(server.get_client(), f"/stores/{uuid.uuid4().hex}", timeout)


@pytest.fixture(params=[by_v3, by_v2], ids=["v3", "v2"])
def store(request, etcd35):
    store = request.param(etcd35)
    yield store
    store.close()


@pytest.fixture
def patient_store(etcd35, run_id):
    """A store with the v3 API, none of whose requests times out on a busy machine."""
    with closing(EtcdStore.connect(etcd35.endpoint, run_id, timeout=LONG, options={"read_timeout": 60})) as store:
        yield store


def test_a_value_that_is_too_large_is_not_sent_again(etcd35, caplog):
    with closing(by_v3(etcd35)) as store:
        store.set("small", "value")
        with pytest.raises(dist.DistNetworkError, match="too large"):
            store.set("large", bytes(3_000_000))
    assert "retries" not in caplog.text


class TestLaws(ServerStoreLaws):
    @pytest.fixture(params=[Gateway, clients_of], ids=["v3", "v2"])
    def make_store(self, request, etcd35, run_id):
        def make():
            made.append(EtcdStore(request.param(target_of(etcd35.endpoint, {}, {}).cluster), run_id, LONG))
            return made[-1]

        made = []
        yield make
        for store in made:
            store.close()


@pytest.mark.parametrize("wrap", [lambda s: s, lambda s: dist.PrefixStore("p", s)], ids=["bare", "prefixed"])
def test_store_operations_match_torchs_hash_store(store, wrap):
    """Make the same calls on torch's store and on ours."""

    def play(s):
        yield s.check(["a"])
        s.set("a", "text")
        yield s.get("a")
        s.set("a", b"")
        yield s.get("a")
        s.set("bytes/with:all", bytes(range(256)))
        yield s.get("bytes/with:all")
        yield s.add("n", 5), s.add("n", -2), s.get("n")
        yield s.compare_set("c", "", "first"), s.compare_set("c", "wrong", "second"), s.compare_set("c", "first", "2")
        yield s.compare_set("absent", "expected", "x"), s.check(["absent"])
        s.append("log", "one")
        s.append("log", "two")
        yield s.get("log")
        s.multi_set(["m1", "m2"], [b"1", b"2"])
        yield s.multi_get(["m2", "m1"])
        yield s.check(["m1", "m2"]), s.check(["m1", "m3"])
        s.wait(["m1", "m2"])
        yield s.delete_key("m1"), s.delete_key("m1"), s.check(["m1"])
        yield s.has_extended_api()

    theirs = list(play(wrap(dist.HashStore())))
    assert list(play(wrap(store))) == theirs


def test_store_lists_and_counts_its_own_keys(store):
    names = ["a", "b/c", "d:e", "ü %"]
    for name in names:
        store.set(name, name)
    assert sorted(store.list_keys()) == sorted(names)
    assert store.num_keys() == 4
    assert dist.PrefixStore("p", store).num_keys() == 4


def test_a_timeout_names_all_missing_keys(patient_store):
    patient_store.set("there", "x")
    with pytest.raises(dist.DistStoreError, match=r"2 of 3 \('first', 'last'\)"):
        patient_store.wait(["first", "there", "last"], SHORT)


@pytest.mark.parametrize(("read", "write"), [("get", "set"), ("queue_pop", "queue_push")])
def test_a_waiting_call_sleeps_on_a_watch(patient_store, monkeypatch, read, write):
    """The value comes only when the call sleeps there. A call that reads again and again never gets it."""
    sleep = Watch.next

    def write_and_sleep(watch, timeout):
        getattr(patient_store, write)("key", "value")
        return sleep(watch, timeout)

    monkeypatch.setattr(Watch, "next", write_and_sleep)
    assert getattr(patient_store, read)("key") == b"value"


def test_a_ttl_of_a_year_gets_the_longest_lease(etcd35, raw, run_id):
    with closing(EtcdStore.connect(etcd35.endpoint, run_id, timeout=LONG, ttl=timedelta(days=365))) as store:
        store.set("key", "value")
    assert {seconds_of(int(kv["lease"])) for kv in raw.all(f"rdzv/{run_id}/").values()} == {LONGEST_LEASE}


def test_keys_may_be_bytes_and_timeouts_numbers(etcd35, run_id):
    with closing(EtcdStore.connect(etcd35.endpoint, run_id, timeout=60, ttl=600)) as store:
        with pytest.raises(dist.DistStoreError, match="Timed out"):
            store.wait(["ü"], 0.01)
        getting = Waiting(lambda: store.get("ü".encode()))
        store.set("ü".encode(), "value")
        assert getting.result() == store.get("ü") == b"value"
        with pytest.raises(TypeError, match="Expected a list of keys"):
            store.multi_set("ab", ["1", "2"])


def test_a_write_renews_the_lease_after_a_tenth_of_the_ttl(etcd35, run_id):
    with (
        closing(EtcdStore.connect(etcd35.endpoint, run_id, timeout=LONG, ttl=1000)) as store,
        patch.object(store._keys._gateway, "keep_alive", return_value=True) as keep_alive,
    ):
        for now, renewals in [(0, 0), (99, 0), (101, 1), (200, 1), (202, 2)]:
            with patch("rdzv_etcd.keyspace.monotonic", return_value=now):
                store.set("key", "value")
            assert keep_alive.call_count == renewals, f"after {now} s"


def test_keys_expire_with_their_lease_and_the_next_write_gets_a_new_lease(etcd35, raw):
    prefix = f"stores/{uuid.uuid4().hex}"
    store = EtcdStore(Gateway(target_of(etcd35.endpoint, {}, {}).cluster), prefix, ttl=timedelta(seconds=90))
    store.set("k", "v")
    store.add("n", 1)
    (lease,) = {int(kv["lease"]) for kv in raw.all(prefix).values()}
    assert seconds_of(lease) == 90

    raw.call("lease/revoke", {"ID": str(lease)})  # as if it had expired
    assert not raw.all(prefix)

    store.set("k", "again")
    assert store.get("k") == b"again"
    store.close()


def test_add_is_applied_once_after_a_lost_reply(etcd35):
    with FaultProxy(etcd35.host, etcd35.port) as proxy:
        store = EtcdStore.connect(proxy.endpoint, f"run-{uuid.uuid4().hex}", options={"read_timeout": 10})
        assert store.add("n", 1) == 1
        for expected in range(2, 8):
            proxy.lose_replies(1)
            assert store.add("n", 1) == expected
        store.close()


def test_unreachable_etcd_raises_dist_network_error(one_try):
    store = EtcdStore.connect("127.0.0.1:1", "run", timeout=SHORT)
    for call in (lambda: store.set("k", "v"), lambda: store.get("k"), lambda: store.add("n", 1)):
        with pytest.raises(dist.DistNetworkError, match=r"127\.0\.0\.1:1"):
            call()


def test_v2_wait_fails_over_to_another_member(etcd35):
    """The member fails when the wait has lasted longer than the timeout of a call."""
    with FaultProxy(etcd35.host, etcd35.port) as proxy:
        clients = [etcd.Client(host=at.host, port=at.port, read_timeout=1) for at in (proxy, etcd35)]
        store = EtcdStore(clients, f"/stores/{uuid.uuid4().hex}", LONG)
        store._keys._access._member = 0
        store._keys._access.timeout = 60  # for one call with its retries

        waiting = Waiting(lambda: store.get("k"))
        eventually("it waits at the first", lambda: proxy.open_connections == 1)
        began = time.monotonic()
        eventually("it waits for longer than a call may take", lambda: time.monotonic() - began > 1.5)

        proxy.refuse = True
        proxy.cut()
        store.set("k", "v")

        assert waiting.result() == b"v"
        store.close()


@pytest.mark.parametrize("client", [Gateway, clients_of], ids=["v3", "v2"])
@pytest.mark.parametrize("fault", ["outage", pytest.param("forgotten", marks=pytest.mark.slow)])
def test_waits_survive_an_outage_or_dropped_connections(etcd35, run_id, client, fault):
    def connect(at, seconds):
        return closing(EtcdStore(client(target_of(at.endpoint, {"read_timeout": seconds}, {}).cluster), run_id, LONG))

    with FaultProxy(etcd35.host, etcd35.port) as proxy, connect(proxy, 1) as store, connect(etcd35, 6) as writer:
        waits = Waiting(lambda: store.get("key")), Waiting(lambda: store.wait(["queue"]))
        eventually("both wait", lambda: proxy.open_connections >= 2 and waits[0].blocks())
        if fault == "outage":
            proxy.die()
            assert waits[0].blocks(3)
            proxy.revive()
        else:
            proxy.forget()
        writer.set("key", "value")
        writer.queue_push("queue", "value")
        assert [wait.result(within=50) for wait in waits] == [b"value", None]


@pytest.mark.parametrize("fault", ["outage", "pause"])
def test_writes_survive_an_outage_or_a_server_pause(own_server, run_id, fault):
    with (
        FaultProxy(own_server.host, own_server.port) as proxy,
        closing(EtcdStore.connect(proxy.endpoint, run_id, timeout=LONG, options={"read_timeout": 0.1})) as store,
    ):
        store.add("sum", 1)
        begin, end = (proxy.die, proxy.revive) if fault == "outage" else (own_server.pause, own_server.resume)

        begin()
        writes = [Waiting(lambda: store.add("sum", 1)), Waiting(lambda: store.set("key", "value"))]
        has_waited = writes[0].blocks(0.5)
        end()

        assert has_waited
        assert [write.result(within=50) for write in writes] == [2, None]


# --- queues, and large values


@pytest.mark.parametrize("wrap", [lambda s: s, lambda s: s.clone()], ids=["bare", "cloned"])
def test_queue_operations_match_torchs_hash_store(store, wrap):
    def play(s):
        yield s.check(["q"]), s.queue_len("q")
        s.set("q!x", "no value of the queue")
        values = [b"", b"\0\xff", *(b"%d" % n for n in range(8))]
        for value in values:
            s.queue_push("q", value)
        s.queue_push("q/other", "text")
        s.wait(["q"], LONG)
        yield s.check(["q"]), s.queue_len("q"), s.num_keys()
        yield [s.queue_pop("q") for _ in values]
        yield s.check(["q"]), s.queue_len("q"), s.queue_pop("q/other", block=False)
        with pytest.raises(dist.QueueEmptyError):
            s.queue_pop("q", block=False)

    assert list(play(wrap(store))) == list(play(dist.HashStore()))


def test_values_that_are_too_large_together_are_split(etcd35):
    store = by_v3(etcd35)
    values = [letter * 600_000 for letter in (b"a", b"b", b"c")]
    store.multi_set(["a", "b", "c"], values)
    assert store.multi_get(["a", "b", "c"]) == values
    with pytest.raises(dist.DistNetworkError, match="--max-request-bytes"):
        store.set("a", b"x" * 2_200_000)
    store.close()


def test_a_store_with_the_v2_api_has_torchs_client_and_prefix(etcd35, run_id):
    backend, made = create_backend(RendezvousParameters("etcd-v2", etcd35.endpoint, run_id, 1, 1, read_timeout=5))
    with closing(backend), closing(made), closing(by_v3(etcd35)) as of_v3:
        assert (made.client.read_timeout, made.prefix) == (5, "/torch/elastic/store/")
        store = EtcdStore(made.client, f"/{uuid.uuid4().hex}/")
        assert store.client is made.client
        store.set("key", "value")
        store.client.delete(store.prefix, recursive=True)
        assert not store.check(["key"])
        assert not hasattr(of_v3, "client")
        of_v3.client = "of a subclass"


# --- the store of the deprecated handler


@pytest.fixture
def legacy(etcd35, run_id):
    with pytest.warns(DeprecationWarning, match="etcd-v3"):
        nodes = [create_rdzv_handler(RendezvousParameters("etcd", etcd35.endpoint, run_id, 2, 2)) for _ in range(2)]
    yield nodes
    for node in nodes:
        node.shutdown()


def test_each_round_has_a_new_etcd_store(legacy, monkeypatch):
    monkeypatch.setattr("rdzv_etcd.round_store._LONGEST_COUNT", LONG)

    for value in (b"x" * 2_000_000, b"second"):
        one, other = together([node.next_rendezvous for node in legacy])
        assert isinstance(one.store, EtcdStore)
        assert one.store.num_keys() == 0
        assert one.store.underlying_store.port == one.bootstrap_store_info.master_port
        one.store.set("key", value)
        assert other.store.get("key") == value

    for node in legacy:
        node.shutdown()
    with closing(one.store) as store:
        assert (store.get("key"), store.underlying_store) == (b"second", None)


def test_a_round_keeps_the_tcp_store_if_a_member_does_not_ask_for_an_etcd_store(legacy, monkeypatch):
    monkeypatch.setattr("rdzv_etcd.round_store._LONGEST_COUNT", SHORT)
    asks, other = together([legacy[0].next_rendezvous, partial(DynamicRendezvousHandler.next_rendezvous, legacy[1])])
    asks.store.set("key", "value")
    assert other.store.get("key") == b"value"
