"""torch's process groups over the stores of the plugins: what torch's C++ asks of a store, from threads of its own."""

from __future__ import annotations

import multiprocessing
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from functools import partial
from typing import Any

import pytest
from rdzv_etcd import EtcdServer
from rdzv_redis import RedisServer
from rdzv_testing.conformance import together

pytestmark = [
    pytest.mark.needs_torch,
]

PATIENT = timedelta(seconds=60)


@pytest.fixture(scope="module", params=["redis", "etcd-v3", "etcd-v2"])
def where(request: pytest.FixtureRequest) -> Iterator[tuple[str, str]]:
    """The kind of a store, and the endpoint of its server."""
    with RedisServer() if request.param == "redis" else EtcdServer() as server:
        yield request.param, server.endpoint


@pytest.fixture
def run_id() -> str:
    return f"gloo-{uuid.uuid4().hex}"


def open_store(kind: str, endpoint: str, run_id: str) -> Any:
    from rdzv_etcd import EtcdStore
    from rdzv_redis import RedisStore

    if kind == "redis":
        return RedisStore(endpoint, run_id, timeout=PATIENT, options={"read_timeout": 60})
    if kind == "etcd-v3":
        return EtcdStore.connect(endpoint, run_id, timeout=PATIENT, options={"read_timeout": 60})
    import etcd

    host, port = endpoint.split(":")
    return EtcdStore(etcd.Client(host=host, port=int(port)), run_id, PATIENT)


def test_two_threads_form_a_gloo_group(where, run_id):
    import torch
    import torch.distributed as dist

    def work(rank: int) -> int:
        with closing(open_store(*where, run_id)) as store:
            group = dist.ProcessGroupGloo(dist.PrefixStore("group", store), rank, 2, PATIENT)
            total = torch.tensor([rank + 1])
            group.allreduce([total]).wait()
            group.barrier().wait()
            return int(total)

    assert together([lambda: work(0), lambda: work(1)]) == [3, 3]


def work(kind: str, endpoint: str, run_id: str, rank: int) -> None:
    """One of four processes."""
    import torch
    import torch.distributed as dist

    # Nobody here holds on to the store: that is one of the traps.
    store = dist.PrefixStore("group", open_store(kind, endpoint, run_id))
    dist.init_process_group("gloo", store=store, rank=rank, world_size=4)
    total = torch.tensor([rank])
    dist.all_reduce(total)
    assert int(total) == 6
    pair = dist.new_group([0, 1])
    if rank < 2:
        dist.barrier(pair)
    dist.monitored_barrier()
    gathered: list[Any] = [None] * 4
    dist.all_gather_object(gathered, {"rank": rank})
    assert [each["rank"] for each in gathered] == [0, 1, 2, 3]
    told = ["from 0" if rank == 0 else None]
    dist.broadcast_object_list(told)
    assert told == ["from 0"]
    if rank == 0:
        dist.send(torch.tensor([7]), 1)
    if rank == 1:
        received = torch.tensor([0])
        dist.recv(received, 0)
        assert int(received) == 7
    dist.destroy_process_group()


@pytest.mark.before_release
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_four_processes_form_a_gloo_group(where, run_id):
    done = subprocess.run([sys.executable, __file__, *where, run_id], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def main() -> None:
    """Four processes, and one import of torch. The first that fails ends all: gloo would wait for it for long."""
    import torch.distributed  # noqa: F401

    with multiprocessing.get_context("fork").Pool(4) as pool:
        ended = pool.imap_unordered(partial(work, *sys.argv[1:]), range(4))
        for _ in range(4):
            ended.next(timeout=120)


if __name__ == "__main__":
    main()
