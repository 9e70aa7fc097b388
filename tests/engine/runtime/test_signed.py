"""Attacks by somebody who can write to the store, on a run that has a key."""

from __future__ import annotations

from pathlib import Path

import pytest
from rdzv_testing.memory import MemoryBackend, MemoryStore
from rdzv_testing.suite import eventually

from rdzv_core import DynamicRendezvousHandler
from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousConnectionError, RendezvousStateError
from rdzv_engine.runtime.signed import SignedBackend
from rdzv_engine.wire import SIGNATURE_LENGTH
from tests.engine.runtime.handlers import BRISK, PATIENT, HandlerCluster

LONG = 1000.0


def signed(store: MemoryStore, run_id: str = "run", key: str = "key") -> SignedBackend:
    return SignedBackend(MemoryBackend(store, run_id), run_id, key)


@pytest.fixture
def store() -> MemoryStore:
    return MemoryStore()


def test_nodes_with_the_run_key_meet_and_a_node_without_it_is_refused(
    cluster: HandlerCluster, caplog: pytest.LogCaptureFixture
):
    """The stranger is refused only after a TTL."""
    with_key = {"options": BRISK, "run_key": "s3cret", "last_call_timeout": 0.1}
    first = cluster.node(2, 3, **with_key)
    stranger = cluster.node(2, 3, options=BRISK)
    second = cluster.node(2, 3, **with_key)

    joins = [first.joins()]
    eventually("the first leads", lambda: "LeaderChanged" in first.kinds())
    waits = stranger.joins()
    eventually("it sees the stranger", lambda: "ignored node" in caplog.text)
    joins.append(second.joins())

    assert sorted(joined.result(within=60).rank for joined in joins) == [0, 1]
    with pytest.raises(RendezvousStateError, match="RDZV_RUN_KEY"):
        waits.result(within=60)
    assert f"ignored node {stranger.handler.node_id}, which was not signed with this run's key" in caplog.text
    assert "s3cret" not in caplog.text


def test_a_node_with_another_key_that_came_first_does_not_keep_the_others_apart(cluster: HandlerCluster):
    """It holds the leader lease, and can read nobody but itself."""
    brisk = {"keep_alive_interval": 0.5, "keep_alive_max_attempt": 20, "last_call_timeout": 0.1}
    odd, *others = (cluster.node(2, 2, options=PATIENT, **brisk, run_key=key) for key in ("odd", "key", "key"))
    refused = odd.joins()
    eventually("it leads", lambda: "LeaderChanged" in odd.kinds())
    joins = [other.joins() for other in others]
    with pytest.raises(RendezvousStateError, match="RDZV_RUN_KEY"):  # it sees their records first, or their register
        refused.result(within=60)
    odd.handler.leave("its join failed")
    assert {joined.result(within=60).world_size for joined in joins} == {2}


def test_roster_raises_for_a_node_whose_run_key_is_in_the_minority(store: MemoryStore):
    for node_id, key in (("a", "odd"), ("b", "key"), ("c", "key")):
        signed(store, key=key).announce(node_id, 1, b"record", LONG)
    with pytest.raises(
        RendezvousStateError, match=r"2 of 3 nodes of run 'run' .* Give all nodes the same RDZV_RUN_KEY"
    ):
        signed(store, key="odd").roster()
    assert len(signed(store).roster().records) == 2


def test_nodes_with_another_key_are_counted_across_incremental_rosters(store: MemoryStore):
    ours = signed(store)
    for node_id in "ab":
        ours.announce(node_id, 1, b"record", LONG)
    roster = ours.roster()

    signed(store, key="odd").announce("c", 1, b"record", LONG)
    change = ours.roster(roster.version)
    assert (change.base, change.records) == (roster.version, ())

    ours.withdraw("a", 1, LONG)
    ours.withdraw("b", 1, LONG)
    with pytest.raises(RendezvousStateError, match="1 of 1 nodes"):
        ours.roster(change.version)


def test_unsigned_register_reads_as_empty(store: MemoryStore):
    (_, token, _) = MemoryBackend(store, "run").set_state(b"obey me")
    assert signed(store).get_state() == (b"", token)
    assert signed(store).set_state(b"mine") == (b"", token, False)
    assert signed(store).wait_state(token, 0.01) is None, "nobody reads it again and again"


def test_a_value_of_another_run_node_or_round_is_refused(store: MemoryStore):
    """The attacker repeats what was signed with the right key."""
    ours, raw = signed(store), MemoryBackend(store, "run")
    ours.announce("a", 1, b"record", LONG)
    (entry,) = raw.roster().records
    raw.announce("b", 1, entry.record, LONG)
    assert [(e.node_id, e.record) for e in ours.roster().records] == [("a", b"record")]

    ours.publish("round 1", [b"first", b"second"], LONG)
    first, second = raw.page("round 1", 0), raw.page("round 1", 1)
    raw.publish("round 2", [first], LONG)
    raw.publish("round 3", [second, first], LONG)
    assert [ours.page("round 1", 0), ours.page("round 2", 0), ours.page("round 3", 0)] == [b"first", None, None]

    signed(store, "other").set_state(b"state")
    (stolen, _) = MemoryBackend(store, "other").get_state()
    raw.set_state(stolen)
    assert ours.get_state()[0] == b""


def test_a_signature_is_short(store: MemoryStore):
    signed(store).set_state(b"state")
    (held, _) = MemoryBackend(store, "run").get_state()
    assert len(held) == SIGNATURE_LENGTH + len(b"state") <= 15


def test_a_comment_stays_the_key_and_gets_one_warning(cluster: HandlerCluster, tmp_path: Path, caplog):
    (tmp_path / "key").write_text("# of our team\ns3cret\n")
    one = cluster.node(2, 2, run_key_file=str(tmp_path / "key"))
    other = cluster.node(2, 2, run_key="# of our team")
    assert "no secret" not in caplog.text, "a tool that only opens the run is not warned"

    cluster.meet(one, other)
    cluster.meet(one, other)

    (warning,) = [text for text in caplog.messages if "no secret" in text]
    assert "openssl rand -hex 32" in warning
    assert "of our team" not in warning
    assert "s3cret" not in warning


def test_the_key_may_be_in_a_file(cluster: HandlerCluster, tmp_path: Path):
    path = tmp_path / "key"
    path.write_text("s3cret\n")
    one = cluster.node(2, 2, run_key_file=str(path))
    other = cluster.node(2, 2, run_key="s3cret")
    assert {info.world_size for info in cluster.meet(one, other)} == {2}
    path.write_text("\n")
    with pytest.raises(ValueError, match=r"the file .* is empty"):
        cluster.node(1, 1, run_key_file=str(path))
    with pytest.raises(ValueError, match=r"'run_key_file': cannot read .*none' .No such file or directory"):
        cluster.node(1, 1, run_key_file=str(tmp_path / "none"))


def test_one_of_two_nodes_with_another_key_is_named_as_a_cause():
    store = MemoryStore()
    ours, theirs = (SignedBackend(MemoryBackend(store, "job"), "job", key) for key in ("one", "other"))
    ours.announce("a", 1, b"record", 600.0)
    ours.roster()
    assert not ours.doubt
    theirs.announce("b", 1, b"record", 600.0)
    ours.roster()
    assert ours.doubt.startswith("Ignored 1 node with another run_key")


def test_signed_backend_wraps_every_public_backend_member():
    members = {name for name in vars(CoordinationBackend) if not name.startswith("_")}
    assert members <= vars(SignedBackend).keys()


def test_from_backend_reads_the_environment_for_what_its_caller_has_not_given(store, monkeypatch):
    for name in ("RUN_KEY", "JOIN_TIMEOUT", "KEEP_ALIVE_INTERVAL", "KEEP_ALIVE_MAX_ATTEMPT"):
        monkeypatch.setenv(f"RDZV_{name}", "7")
    handler = DynamicRendezvousHandler.from_backend("run", None, MemoryBackend(store, "run"), 1, 1, None, None, 5)
    assert [handler.options[n] for n in ("join_timeout", "keep_alive_interval", "keep_alive_max_attempt")] == [7, 5, 7]
    handler.backend.set_state(b"state")
    assert signed(store, key="7").get_state()[0] == b"state"


@pytest.mark.needs_torch
def test_from_backend_does_not_go_without_tls_that_the_environment_requires(store, monkeypatch):
    monkeypatch.setenv("RDZV_STORE_TLS", "required")
    handler = DynamicRendezvousHandler.from_backend("run", None, MemoryBackend(store, "run"), 1, 1, "127.0.0.1")
    with pytest.raises(RendezvousConnectionError, match="TLS is required"):
        handler.next_rendezvous()
    handler.shutdown()
