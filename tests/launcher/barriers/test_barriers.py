"""The agent's store, and the places where launchers wait for each other."""

from __future__ import annotations

import gc
import importlib.util
import signal
import threading
import time
from dataclasses import dataclass
from datetime import timedelta
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest
from rdzv_testing.proxy import FaultProxy
from rdzv_testing.suite import Waiting, eventually, together

from rdzv_core import RendezvousInfo, errors
from rdzv_core.events import NodeSpare
from rdzv_engine.machine.news import Trouble
from rdzv_engine.machine.state.jobs import Job, Relation, relation_to_job
from rdzv_engine.machine.state.register import Restart
from tests.engine.runtime.handlers import SOON, HandlerCluster
from tests.launcher.parts import LeaveRecorder, called_from, hash_stores, kill, torchrun_handler
from tests.shortages import no_threads

if importlib.util.find_spec("torch") is not None:
    import torch.distributed as dist
    from torch.distributed.elastic.agent.server.api import SimpleElasticAgent, WorkerSpec
    from torch.distributed.elastic.rendezvous import api as torch_api
    from torch.distributed.elastic.utils import store as torch_store

    from rdzv_launcher.barriers import arrival, joining
    from rdzv_launcher.barriers import exit_barrier as tallies
    from rdzv_launcher.barriers.arrival import all_arrive
    from rdzv_launcher.barriers.exit_barrier import ExitBarrier
    from rdzv_launcher.barriers.store import AgentStore
    from rdzv_launcher.handler import TorchrunHandler
    from rdzv_launcher.launch.job_identity import complete_job

pytestmark = [pytest.mark.needs_torch, pytest.mark.usefixtures("no_thread_stays")]

BARRIER = "torchelastic/agent/terminal_state"


@dataclass
class Rendezvous:
    """Stands in for the handler behind a store."""

    finished: int = 0
    """How often the store has waited for the outcome."""
    round_is_current: bool = True

    def await_outcome(self) -> None:
        self.finished += 1


def agent_store(below: Any = None, rank: int = 1, member_count: int = 2) -> tuple[AgentStore, Rendezvous]:
    rendezvous, below = Rendezvous(), below if below is not None else dist.HashStore()
    return AgentStore(below, rendezvous, rank, member_count, rendezvous.await_outcome), rendezvous


def test_agent_store_forwards_operations_to_the_wrapped_store():
    below = dist.HashStore()
    store, rendezvous = agent_store(below)

    store.set("a", "1")
    assert below.get("a") == store.get("a") == b"1"
    assert store.add("n", 2) == 2
    assert store.add("n", 3) == 5

    assert store.compare_set("a", "1", "2") == b"2"
    assert store.check(["a"])
    assert not store.check(["b"])
    store.append("a", "3")
    assert store.get("a") == b"23"

    store.multi_set(["x", "y"], ["8", "9"])
    assert store.multi_get(["x", "y"]) == [b"8", b"9"]
    store.wait(["a", "x"])
    assert store.num_keys() == below.num_keys() == 4
    assert store.delete_key("x")
    assert not store.check(["x"])

    store.set_timeout(timedelta(seconds=7))
    assert store.timeout == below.timeout == timedelta(seconds=7)
    assert store.has_extended_api() == below.has_extended_api()

    assert rendezvous.finished == 0


def test_agent_store_forwards_all_other_methods_with_their_arguments():
    below = Mock()
    store, _ = agent_store(below)
    methods = {name for name in dir(dist.Store) if name[0] != "_"} - {
        "timeout",
        "set",
        "get",
        "multi_get",
        "add",
        "wait",
    }

    for name in (*methods, "of_this_store_only"):
        assert getattr(store, name)("key", block=False) is getattr(below, name).return_value
        getattr(below, name).assert_called_once_with("key", block=False)


def test_torch_can_clone_a_store_under_its_prefix():
    """``split_group`` does it."""
    if not hasattr(dist.Store, "clone"):
        pytest.skip("this torch cannot clone stores")
    store, _ = agent_store()
    dist.PrefixStore("p", store).clone().set("a", "1")
    assert store.get("p/a") == b"1"


def test_a_store_works_under_torchs_prefix():
    """PrefixStore is C++, and calls the Python methods of what is below it."""
    store, rendezvous = agent_store()
    prefixed = dist.PrefixStore("p", store)
    prefixed.set("a", "1")
    assert prefixed.get("a") == store.get("p/a") == b"1"
    assert prefixed.add("n", 1) == 1
    assert rendezvous.finished == 0


def test_an_ordinary_wait_has_its_own_timeout():
    store, rendezvous = agent_store()
    began = time.monotonic()
    with pytest.raises(dist.DistStoreError):
        store.wait(["not there"], timedelta(seconds=0.4))
    assert time.monotonic() - began >= 0.3
    assert rendezvous.finished == 0


def exchange_roles(store: Any, rank: int, workers: int = 2) -> list[tuple[int, int, int, int]]:
    """As torch's agent does it between a round and the start of its workers. Returns the workers' ranks."""
    spec = SimpleNamespace(role="trainer", local_world_size=workers)
    given = SimpleElasticAgent._assign_worker_ranks(None, store, rank, 2, spec)
    return [(each.global_rank, each.world_size, each.role_rank, each.role_world_size) for each in given]


def test_agents_exchange_their_roles():
    below = dist.HashStore()
    other = Waiting(lambda: exchange_roles(agent_store(below, rank=1)[0], 1, workers=1))
    assert exchange_roles(agent_store(below, rank=0)[0], 0) == [(0, 3, 0, 3), (1, 3, 1, 3)]
    assert other.result(within=SOON) == [(2, 3, 2, 3)]


@pytest.mark.parametrize("rank", [0, 1])
def test_agents_do_not_wait_for_the_role_of_a_member_that_is_lost(rank):
    """Their launchers would end. So they start their workers, and restart them at once."""
    store, rendezvous = agent_store(rank=rank)
    waiting = Waiting(lambda: exchange_roles(store, rank))
    assert waiting.blocks()
    rendezvous.round_is_current = False
    first = 2 * rank
    assert waiting.result(within=SOON) == [(first, 4, first, 4), (first + 1, 4, first + 1, 4)]
    assert not store.are_ranks_known


def test_workers_without_exchanged_ranks_trigger_a_restart(cluster: HandlerCluster):
    handler = torchrun_handler(cluster, 1, 1, stores=hash_stores())
    store = handler.next_rendezvous().store
    assert handler.num_nodes_waiting() == 0
    store.are_ranks_known = False
    assert handler.num_nodes_waiting() == 1


def test_agents_do_not_fail_when_rank_0_dies_while_they_exchange_roles():
    class Dead(dist.HashStore):
        def gone(self, *_: Any) -> Any:
            raise dist.DistNetworkError("Connection reset by peer")

        set = check = multi_get = gone

    store, rendezvous = agent_store(Dead())
    waiting = Waiting(lambda: exchange_roles(store, 1))
    assert waiting.blocks(), "the rendezvous does not know it yet"
    rendezvous.round_is_current = False
    assert waiting.result(within=SOON) == [(2, 4, 2, 4), (3, 4, 3, 4)]


def test_role_exchange_times_out_with_the_store_timeout():
    store, _ = agent_store()
    store.set_timeout(timedelta(seconds=0.3))
    with pytest.raises(dist.DistStoreError, match=r"timeout: .* within 0.3 s; missing keys: .*assigned_ranks/1"):
        exchange_roles(store, 1)


def exit_barrier(store: Any, member_count: int, timeout: float = 60.0) -> None:
    """As torch's agent does it at the end of a job."""
    torch_store.barrier(store=store, world_size=member_count, key_prefix=BARRIER, barrier_timeout=timeout)


def test_the_exit_barrier_of_torch_waits_for_the_outcome_and_not_for_the_store():
    below = dist.HashStore()
    store, rendezvous = agent_store(below)
    exit_barrier(store, 2, timeout=0.001)
    assert (rendezvous.finished, below.num_keys()) == (1, 0)


@pytest.mark.parametrize(("method", "keys"), [("get", BARRIER), ("multi_get", [BARRIER]), ("check", [BARRIER])])
def test_any_read_in_the_exit_barrier_waits_for_the_outcome(method: str, keys: Any):
    below = Mock()
    store, rendezvous = agent_store(below)
    getattr(store, method)(keys)
    assert (rendezvous.finished, below.mock_calls) == (1, [])


@pytest.mark.parametrize(
    ("method", "known"),
    [
        ("set", ("a", "1")),
        ("get", ("a",)),
        ("multi_get", (["a"],)),
        ("add", ("a", 1)),
        ("wait", (["a"], timedelta(1))),
        ("check", (["a"],)),
    ],
)
def test_a_store_passes_on_the_arguments_of_a_later_torch(method: str, known: tuple[Any, ...]):
    below = MagicMock()
    store, _ = agent_store(below)
    getattr(store, method)(*known, "by position", by="name")
    getattr(below, method).assert_called_once_with(*known, "by position", by="name")


def test_exit_barrier_completes_for_all_when_the_last_member_arrives():
    below, complete = dist.HashStore(), [threading.Event(), threading.Event()]
    first = ExitBarrier(below, 1, 2, complete[0].set)
    eventually("the first is counted", below.num_keys, within=SOON)
    assert not complete[0].is_set()
    last = ExitBarrier(below, 0, 2, complete[1].set)
    assert all(event.wait(SOON) for event in complete)
    first.close(), last.close()


def test_exit_barrier_closed_early_does_not_report_completion():
    complete = Mock()
    ExitBarrier(dist.HashStore(), 1, 2, complete).close()
    complete.assert_not_called()


def test_rank_0_leaves_last_after_a_success(monkeypatch):
    """Its store ends with it."""
    monkeypatch.setattr(tallies, "PASS_SECONDS", 1000.0)
    monkeypatch.setattr(tallies, "END_SECONDS", SOON)
    below = dist.HashStore()
    host = Waiting(lambda: ExitBarrier(below, 0, 2, Mock()).close(has_succeeded=True))
    assert host.blocks()
    ExitBarrier(below, 1, 2, Mock()).close(has_succeeded=True)
    host.result(within=SOON)


def test_rank_0_leaves_the_exit_barrier_although_another_node_never_does(monkeypatch):
    monkeypatch.setattr(tallies, "PASS_SECONDS", 0.1)
    Waiting(lambda: ExitBarrier(dist.HashStore(), 0, 2, Mock()).close(has_succeeded=True)).result(within=SOON)


def test_the_exit_barrier_lasts_until_the_job_has_an_outcome(cluster: HandlerCluster):
    stores = hash_stores()
    first, last = handlers = [torchrun_handler(cluster, 2, 2, stores=stores) for _ in range(2)]
    info, _ = together([handler.next_rendezvous for handler in handlers])
    waiting = Waiting(lambda: exit_barrier(info.store, 2, timeout=0.001))
    eventually("it is done", lambda: any(record.is_done for record in cluster.records.values()), within=SOON)
    assert waiting.blocks()
    last.set_closed()
    waiting.result(within=SOON)
    assert first._handler.outcome == "closed"


def test_a_whole_round_passes_the_exit_barrier(cluster: HandlerCluster):
    stores = hash_stores()
    handlers = [torchrun_handler(cluster, 2, 2, stores=stores) for _ in range(2)]
    infos = together([handler.next_rendezvous for handler in handlers])
    together([lambda info=info: exit_barrier(info.store, info.world_size) for info in infos])
    eventually("the leader has both reports", lambda: cluster.register.closed, within=SOON)
    assert [handler.shutdown() for handler in handlers] == [True, True]
    assert cluster.register.closed.outcome == "success"


def test_finished_node_that_loses_the_store_exits_with_75(cluster: HandlerCluster, monkeypatch):
    stores = hash_stores()
    first, _ = handlers = [torchrun_handler(cluster, 2, 2, stores=stores) for _ in range(2)]
    together([handler.next_rendezvous for handler in handlers])
    monkeypatch.setattr(type(first._rounds), "state_of_workers", "SUCCEEDED")
    monkeypatch.setattr(first._handler, "num_nodes_waiting", Mock(side_effect=errors.RendezvousConnectionError("away")))
    with pytest.raises(SystemExit, match="75"):
        called_from("torch.distributed.run", first.shutdown)


def default_job(spec: Any, handler: Any) -> Job:
    return complete_job(Job(), spec, handler, "", has_default_id=True)


@pytest.mark.parametrize(
    ("other", "max_nodes", "differs"),
    [
        ({}, 1, False),
        ({"entrypoint": "b/run"}, 1, True),
        ({"local_world_size": 2}, 1, True),
        ({"local_world_size": 2}, 2, False),
    ],
)
def test_jobs_with_the_default_run_id_are_distinguished_by_their_worker_spec(
    cluster: HandlerCluster, other: dict, max_nodes: int, differs: bool
):
    first = {"role": "", "entrypoint": "a/run", "local_world_size": 1, "rdzv_handler": None}
    specs = [WorkerSpec(**first | changes) for changes in ({}, other)]
    assert (
        relation_to_job(*(default_job(spec, cluster.node(1, max_nodes).handler) for spec in specs))
        is Relation.OTHER_LAUNCH
    ) == differs


@pytest.mark.parametrize(("second_step", "differs"), [("0", False), ("1", True)])
def test_nodes_with_other_commands_are_one_job_only_in_one_srun(
    cluster: HandlerCluster, monkeypatch, second_step, differs
):
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "2")
    jobs = []
    for step, program in (("0", "first"), (second_step, "second")):
        monkeypatch.setenv("SLURM_STEP_ID", step)
        spec = WorkerSpec(role="", entrypoint=program, local_world_size=1, rdzv_handler=None)
        jobs.append(default_job(spec, cluster.node(2, 2).handler))
    assert relation_to_job(*jobs, has_begun=False).may_join != differs


PATIENT = 600.0
"""Seconds that a member waits for the others; a test ends long before."""


def have_arrived(store: Any, members: int) -> None:
    """Wait until so many members have come."""
    eventually(f"{members} have come", lambda: store.add(arrival.COUNT, 0) == members, within=SOON)


def test_nobody_returns_before_all_members_have_reached_the_store():
    store = dist.HashStore()

    def arrive() -> tuple[bool, int]:
        return all_arrive(store, 3, lambda: True, PATIENT), store.add(arrival.COUNT, 0)

    early = [Waiting(arrive) for _ in range(2)]
    have_arrived(store, 2)
    assert arrive() == (True, 3)
    assert [waiting.result(within=SOON) for waiting in early] == [(True, 3)] * 2


def test_arrival_barrier_gives_up_on_an_outdated_round_or_a_timeout():
    looks = [False, True]
    assert Waiting(lambda: all_arrive(dist.HashStore(), 2, looks.pop, PATIENT)).result(within=SOON) is False
    assert looks == []
    assert Waiting(lambda: all_arrive(dist.HashStore(), 2, lambda: True, 0.1)).result(within=SOON) is False


def test_arrival_barrier_fails_for_all_once_one_member_gives_up():
    store, broken = dist.HashStore(), threading.Event()
    first = Waiting(lambda: all_arrive(store, 3, lambda: not broken.is_set(), PATIENT))
    second = Waiting(lambda: all_arrive(store, 3, lambda: True, PATIENT))
    have_arrived(store, 2)
    broken.set()
    assert first.result(within=SOON) is False
    assert second.result(within=SOON) is False, "it is told by the verdict, and not by its own look"
    assert all_arrive(store, 3, lambda: True, PATIENT) is False, "the last to come is too late"


def test_arrival_barrier_stays_passed_once_all_have_arrived():
    store = dist.HashStore()
    assert together([lambda: all_arrive(store, 2, lambda: True, PATIENT)] * 2) == [True, True]
    assert all_arrive(store, 4, lambda: False, PATIENT), "who comes or gives up later finds the verdict"


def test_arrival_barrier_gives_up_although_the_store_is_frozen(monkeypatch: pytest.MonkeyPatch):
    """A call of it does not come back, whatever its timeout; the main thread is to stay free for signals."""
    monkeypatch.setattr(arrival, "VERDICT_SECONDS", 0.5)
    server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    with FaultProxy("127.0.0.1", server.port) as proxy:
        store = dist.TCPStore("127.0.0.1", proxy.port, is_master=False, timeout=timedelta(seconds=PATIENT))
        stood = threading.Event()
        waiting = Waiting(lambda: all_arrive(store, 2, lambda: not stood.is_set(), PATIENT))
        have_arrived(server, 1)

        proxy.half_open()
        stood.set()

        assert waiting.result(within=SOON) is False


def test_arrival_barrier_returns_false_if_the_store_dies():
    server = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    client = dist.TCPStore("127.0.0.1", server.port, is_master=False, timeout=timedelta(seconds=SOON))
    waiting = Waiting(lambda: all_arrive(client, 2, lambda: True, PATIENT))
    have_arrived(server, 1)
    del server
    gc.collect()
    assert waiting.result(within=SOON) is False


def test_when_a_member_never_reaches_the_store_the_others_join_again(cluster: HandlerCluster):
    """It was seated, and died or was cut off before it could reach rank 0. torch's agents would wait, and fail."""
    stores = hash_stores()
    doomed = cluster.node(2, 3, stores=stores)
    handlers = [torchrun_handler(cluster, 2, 3, stores=stores) for _ in range(2)]
    joining = [doomed.joins(), *(Waiting(handler.next_rendezvous) for handler in handlers)]
    assert joining[0].result(within=SOON).world_size == 3
    have_arrived(dist.PrefixStore(cluster.register.round_id, stores.shared), 2)

    doomed.handler.leave("its machine is cut off")

    infos = [waiting.result(within=SOON) for waiting in joining[1:]]
    assert sorted((info.rank, info.world_size) for info in infos) == [(0, 2), (1, 2)]
    assert cluster.register.round == 2


def test_a_node_that_is_interrupted_while_members_arrive_gives_its_rank_back(
    cluster: HandlerCluster, leaves: LeaveRecorder
):
    stores = hash_stores()
    missing = cluster.node(2, 2, stores=stores)
    handler = torchrun_handler(cluster, 2, 2, stores=stores)
    joining = missing.joins()

    def once_it_waits() -> None:
        joining.result(within=SOON)
        have_arrived(dist.PrefixStore(cluster.register.round_id, stores.shared), 1)
        kill(signal.SIGINT)

    interrupting = Waiting(once_it_waits)
    with pytest.raises(KeyboardInterrupt):
        handler.next_rendezvous()
    interrupting.result(within=SOON)
    eventually("the other is told", lambda: missing.handler.num_nodes_waiting() == 1, within=SOON)
    assert handler.shutdown() is True
    assert cluster.register.closed is None, "it has not ended the job for the other"


def test_a_close_while_members_arrive_ends_the_join_at_once(cluster: HandlerCluster):
    stores = hash_stores()
    missing = cluster.node(2, 2, stores=stores)
    handler = torchrun_handler(cluster, 2, 2, stores=stores)
    joining = [missing.joins(), Waiting(handler.next_rendezvous)]
    joining[0].result(within=SOON)
    have_arrived(dist.PrefixStore(cluster.register.round_id, stores.shared), 1)
    missing.handler.set_closed()
    with pytest.raises(torch_api.RendezvousClosedError):
        joining[1].result(within=SOON)


@pytest.mark.parametrize(("is_spare", "timeouts"), [(False, [None, 300.0]), (True, [None, 600.0, 300.0])])
def test_all_tries_share_one_join_timeout_but_the_time_as_a_spare_does_not_count(
    cluster: HandlerCluster, monkeypatch: pytest.MonkeyPatch, is_spare: bool, timeouts: list[float | None]
):
    asked = []
    ours = cluster.node(1, 1, join=600.0, stores=hash_stores()).handler
    handler = TorchrunHandler(ours, "redis", clock=lambda: 300.0 * len(asked))

    def next_rendezvous(timeout: float | None = None) -> Any:
        if is_spare and not asked:
            ours._session.reporter.emit(NodeSpare, round=1, admitted_in=None)
        ours._session.follower.last_trouble = (
            Trouble("lost: host-b") if asked else Trouble("host-b is walled in", Restart.UNREACHABLE)
        )
        asked.append(timeout)
        return RendezvousInfo(dist.HashStore(), 0, 2, None)

    monkeypatch.setattr(ours, "next_rendezvous", next_rendezvous)
    monkeypatch.setattr(joining, "all_arrive", lambda *_: False)
    with pytest.raises(torch_api.RendezvousTimeoutError, match=r"In 600 s, .* no round .* host-b is walled in"):
        handler.next_rendezvous()
    assert asked == timeouts


def test_exit_barrier_without_a_thread_leaves_the_outcome_to_the_backend(monkeypatch):
    monkeypatch.setattr(tallies, "PASS_SECONDS", 0.0)
    complete = Mock()
    with no_threads():
        ExitBarrier(dist.HashStore(), 0, 1, complete).close(has_succeeded=True)
    complete.assert_not_called()


def test_member_without_a_thread_gives_the_round_up_when_it_ends():
    with no_threads():
        assert not all_arrive(dist.HashStore(), 1, lambda: False, SOON)
