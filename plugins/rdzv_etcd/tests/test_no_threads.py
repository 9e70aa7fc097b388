"""A thread that the system refuses is an outage which names the limit, and the next call tries again."""

from __future__ import annotations

from time import monotonic
from unittest.mock import Mock

import pytest
from rdzv_etcd.gateway import cluster_id
from rdzv_etcd.gateway.cluster import Cluster
from rdzv_etcd.gateway.errors import Broken
from rdzv_etcd.gateway.login import Login
from rdzv_etcd.v2.watch import DirectoryWatch

from rdzv_core import RendezvousConnectionError
from rdzv_core.runs import open_run
from tests.shortages import no_threads

SOON = 20.0


def test_login_without_a_thread_fails_unsent_and_is_repeated():
    login = Login(lambda *_: "token", lambda *_: None)
    cluster = Mock(user="root", timeout=SOON, read_password=lambda: "password")
    with no_threads(), pytest.raises(Broken, match="ulimit -u") as failure:
        login.token(cluster, 0, monotonic() + SOON)

    assert not failure.value.sent
    assert login.token(cluster, 0, monotonic() + SOON) == "token"


def test_members_that_could_not_be_asked_do_not_confirm_a_cluster_id(monkeypatch):
    monkeypatch.setattr(cluster_id, "_agreed", {})
    monkeypatch.setattr(cluster_id, "_ask", Mock(side_effect=ConnectionRefusedError))
    cluster = Cluster(members=(("a.invalid", 1), ("b.invalid", 1)), timeout=SOON)
    with no_threads(), pytest.raises(Broken, match="ulimit -u"):
        cluster_id.check_cluster_id(cluster, 0, 7)
    assert not cluster_id._agreed

    cluster_id.check_cluster_id(cluster, 0, 7)  # a member that is down does not object
    assert cluster_id._agreed == {cluster.members: 7}


def test_v2_watch_without_a_thread_fails_and_starts_at_the_next_call(monkeypatch):
    watch = DirectoryWatch(Mock(), "/run")
    monkeypatch.setattr(watch, "_read_index", Mock(return_value=1))
    monkeypatch.setattr(watch, "_listen", Mock())
    with no_threads(), pytest.raises(RendezvousConnectionError, match="ulimit -u"):
        watch.events_so_far()

    watch.events_so_far()
    watch.events_so_far()
    assert watch._read_index.call_count == 2


@pytest.mark.slow
@pytest.mark.parametrize("name", ["etcd-v3", "etcd-v2"])
def test_write_without_a_thread_is_an_outage_and_was_not_applied(name, etcd35, run_id):
    with open_run(f"{etcd35.host}:{etcd35.port}", run_id, name) as handler:
        with no_threads(), pytest.raises(RendezvousConnectionError, match="ulimit -u") as failure:
            handler.backend.set_state(b"first")

        assert not failure.value.permanent
        assert not failure.value.maybe_applied
        assert handler.backend.get_state() is None
