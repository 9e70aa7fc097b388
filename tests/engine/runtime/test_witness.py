"""A spare reads its job's saves from the history, and neither waits for that nor fails with it."""

from __future__ import annotations

import threading
from queue import Queue
from unittest.mock import Mock

import pytest
from rdzv_testing.conformance import eventually
from rdzv_testing.memory import MemoryBackend, MemoryStore

from rdzv_core.api import Observers, SavedWork
from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.events import NodeSpare
from rdzv_core.runs import look
from rdzv_engine.history.entries import JobStopped, encode_event
from rdzv_engine.history.saves import add_saved_work
from rdzv_engine.node.base.orders import WorkersSaved
from rdzv_engine.runtime.witness import Witness
from tests.engine.runtime.handlers import RUN, SOON

WORK = SavedWork(folder_checksum=7, first_step=0, step=30, save_count=3, saved_at=1_800_000_000.0, host="gpu-2")
STOP = JobStopped(run_id=RUN, node_id="a", backend="memory", round=1, reason="")
ENTRY = encode_event(add_saved_work(STOP, WORK))


@pytest.fixture
def backend() -> MemoryBackend:
    return MemoryBackend(MemoryStore(), RUN)


def await_first_read(witness: Witness) -> None:
    eventually("the first read", lambda: witness._stops_at_arrival is not None, within=SOON)


def arrived(backend: MemoryBackend) -> Witness:
    witness = Witness(backend, threading.Event(), [0.0] * 3)
    witness.arrive()
    await_first_read(witness)
    return witness


def recall(witness: Witness) -> Queue:
    answers = Queue()
    witness.recall(range(1, 2), answers.put)
    return answers


def test_a_node_that_was_never_a_spare_reads_nothing_and_answers_at_once():
    backend = Mock()
    assert recall(Witness(backend, threading.Event(), [0.0])).get_nowait() is None
    assert not backend.history.called


def test_a_failed_first_read_does_not_make_old_entries_look_new(backend: MemoryBackend):
    backend.history = Mock(side_effect=[RendezvousConnectionError("No answer."), (ENTRY,), (ENTRY,)])
    assert recall(arrived(backend)).get(timeout=SOON) is None
    assert backend.history.call_count == 3


@pytest.mark.parametrize("error", [RendezvousConnectionError("No answer."), KeyError("a bug of the backend")])
def test_a_failing_history_gives_the_answer_none(backend: MemoryBackend, error: Exception):
    witness = arrived(backend)
    backend.history = Mock(side_effect=error)
    assert recall(witness).get(timeout=SOON) is None


@pytest.mark.parametrize(("rounds", "work"), [(range(1, 1), WORK), (range(2, 2), None)], ids=["a new job", "no gap"])
def test_without_earlier_rounds_only_a_new_job_asks_for_the_job_before(backend: MemoryBackend, rounds, work):
    witness = arrived(backend)
    backend.history = lambda: (ENTRY,)
    answers = Queue()

    witness.recall(rounds, answers.put)

    assert answers.get(timeout=SOON) == work


def test_recall_returns_while_the_history_hangs(backend: MemoryBackend):
    witness = arrived(backend)
    may_answer = threading.Event()
    backend.history = lambda: (ENTRY,) if may_answer.wait(SOON) else ()

    answers = recall(witness)
    assert answers.empty()

    may_answer.set()
    assert answers.get(timeout=SOON) == WORK


def test_a_spare_learns_of_a_save_at_a_notice_before_the_next_regular_entry(cluster, monkeypatch):
    monkeypatch.setattr("rdzv_engine.history.timekeeper.SHORTEST_PAUSE", 600.0)
    member = cluster.node(1, 1, observers=Observers(saved_work=lambda: WORK))
    recalls = []
    spare = cluster.node(1, 1, observers=Observers(saved_work=lambda: None, take_recall=recalls.append))
    cluster.meet(member)
    joining = spare.joins()
    spare.event(NodeSpare)
    await_first_read(spare.handler._runner.history.witness)

    member.handler.report_workers(WorkersSaved())
    cluster.until("the save is stored", lambda: look(MemoryBackend(cluster.store, RUN)).saved_step == 30)
    cluster.lose(member)
    joining.result(within=SOON)

    answers = Queue()
    [recall] = recalls
    recall(range(1, spare.handler.round), answers.put)
    assert answers.get(timeout=SOON) == WORK
