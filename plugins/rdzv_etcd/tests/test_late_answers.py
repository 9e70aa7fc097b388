"""With the v3 API, a client keeps the register and the roster. With v2, it counts the events of its watches."""

from __future__ import annotations

from contextlib import closing

import pytest
from rdzv_etcd import EtcdRendezvousBackend
from rdzv_etcd.target import target_of
from rdzv_etcd.v2.library import clients_of

from tests.late_answers import PATIENCE, SEEDS, LateProxy, check_copies, random_delays


def connect_v2(endpoint: str, run_id: str) -> closing[EtcdRendezvousBackend]:
    cluster = target_of(endpoint, {"read_timeout": PATIENCE}, {}).cluster
    return closing(EtcdRendezvousBackend(clients_of(cluster), run_id))


@pytest.mark.parametrize("seed", SEEDS)
def test_the_copies_equal_the_store_after_late_answers(connect, etcd35, seed):
    with LateProxy(etcd35.host, etcd35.port, random_delays(seed)) as proxy:
        check_copies(connect(proxy.endpoint), connect(etcd35.endpoint), seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_v2_misses_no_change_after_late_answers(etcd35, run_id, seed):
    with (
        LateProxy(etcd35.host, etcd35.port, random_delays(seed)) as proxy,
        connect_v2(proxy.endpoint, run_id) as client,
        connect_v2(etcd35.endpoint, run_id) as writer,
    ):
        check_copies(client, writer, seed)
