"""The history is written beside the session, and delays nobody."""

from __future__ import annotations

import threading
import time
from unittest.mock import Mock

import pytest
from rdzv_testing.conformance import Waiting, eventually
from rdzv_testing.memory import MemoryBackend, MemoryStore

from rdzv_core.backend import HISTORY_LENGTH
from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.events import (
    JoinGivenUp,
    JoinVetoed,
    MembersLost,
    NodeFailed,
    NodeJoining,
    NodeLeft,
    NodeSpare,
    RankAssigned,
    RoundAwaited,
    RoundCompleted,
    RoundDecided,
    RunClosed,
)
from rdzv_core.runs import Cost, read_account, read_history
from rdzv_engine.history.entries import JobStopped, decode_event
from rdzv_engine.history.timekeeper import Timekeeper
from rdzv_engine.machine.state.register import Restart
from rdzv_engine.machine.state.report import Evidence, WorkerFailure
from rdzv_engine.node.base.orders import WorkersEnded
from rdzv_engine.runtime.history import History
from tests.engine.runtime.handlers import SOON

ABOUT = {"run_id": "job-7", "node_id": "n1", "backend": "memory", "at": "noon"}
CLOSED = RunClosed(**ABOUT, by="n1", outcome="success", reason="done")


@pytest.fixture(autouse=True)
def _close_waits_for_the_writer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rdzv_engine.runtime.history.CLOSE_SECONDS", 60.0)


@pytest.fixture
def backend() -> MemoryBackend:
    return MemoryBackend(MemoryStore(), "job-7")


def test_node_writes_only_the_run_events_that_it_is_responsible_for(backend: MemoryBackend):
    history = History(backend, 60.0)

    for event in (
        RoundCompleted(**ABOUT, round=1, round_id="r", rank=0, world=2, waited=0.1),
        RoundCompleted(**ABOUT, round=1, round_id="r", rank=1, world=2, waited=0.1),
        NodeLeft(**ABOUT, reason="x"),
        RunClosed(**ABOUT, by="n2", outcome="success", reason="done"),
        CLOSED,
    ):
        history(event)
    history.close()

    assert [b'"rank": 0' in entry for entry in backend.history()] == [True, False]


@pytest.mark.parametrize(
    ("present", "error", "written"),
    [
        (("gpu-1", "gpu-2"), "RendezvousTimeoutError", ["2 of at least 3"]),
        (("gpu-1", "gpu-2"), "RendezvousClosedError", []),  # the node that closed the run says so
        ((), "RendezvousTimeoutError", []),  # another node leads
    ],
)
def test_the_leader_writes_why_no_round_formed(present, error: str, written: list[str], backend: MemoryBackend):
    history = History(backend, 60.0)
    history(RoundAwaited(**ABOUT, min_nodes=3, here=2, present=present, others=(), patience=60.0))
    history(JoinGivenUp(**ABOUT, error=error, reason="2 of at least 3", waited=60.0))
    history.close()
    assert [event.reason for event in read_history(backend)] == written


def test_an_entry_waits_for_a_store_that_is_away(backend: MemoryBackend, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("rdzv_engine.runtime.history.RETRY_PAUSES", (0.0,) * 5)
    remember, calls = backend.remember, []

    def flaky(entry: bytes, keep: float) -> None:
        calls.append(entry)
        if len(calls) > 1:
            remember(entry, keep)
        if len(calls) < 3:
            raise RendezvousConnectionError("No answer.")

    backend.remember = flaky
    history = History(backend, 60.0)
    history(CLOSED)
    eventually("it is stored twice", lambda: len(backend.history()) == 2)
    history.close()
    assert list(read_history(backend)) == [CLOSED]


@pytest.mark.parametrize("vetoes", [0, 300])
def test_totals_survive_the_trimming_of_old_entries(backend: MemoryBackend, vetoes: int):
    history = History(backend, 60.0)

    for number in range(1, 301):
        history(RoundDecided(**ABOUT, round=number, round_id=f"r{number}", world=1, reason="", idle=2.0))
        history(NodeFailed(**ABOUT, round=number, host="gpu-7", reason="it failed"))
    for number in range(vetoes):
        history(JoinVetoed(**ABOUT, reason=f"it is unfit for the {number}th time"))
    history.close()

    account = read_account(backend.history())
    assert account.causes == {"failure": Cost(faults=300, restarts=299, seconds=598.0)}
    assert account.dropped + len(list(read_history(backend))) == 600 + vetoes
    assert len(backend.history()) == HISTORY_LENGTH


def test_the_totals_outlive_the_entries_of_a_job_that_never_gets_beyond_round_1(backend: MemoryBackend):
    history = History(backend, 60.0)
    for start in range(150):
        history(RoundDecided(**ABOUT, round=1, round_id=f"r{start}", world=1, reason="", idle=2.0))
        history(NodeFailed(**ABOUT, round=1, host="gpu-7", reason=f"it failed at start {start}"))
    history.close()
    account = read_account(backend.history())
    assert account.dropped > 0
    assert account.dropped + len(list(read_history(backend))) == 300


def test_history_expiry_is_renewed_during_a_long_round(backend: MemoryBackend):
    kept = []
    backend.remember = lambda entry, keep: kept.append((entry, keep))
    history = History(backend, 0.1)
    history(CLOSED)
    eventually("it is kept again", lambda: len(kept) > 2)
    history.close()
    assert kept[1] == (b"", 0.1)


def test_history_close_returns_although_the_store_hangs(backend: MemoryBackend, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("rdzv_engine.runtime.history.CLOSE_SECONDS", 0.05)
    may_answer = threading.Event()
    backend.remember = lambda *_: may_answer.wait()
    history = History(backend, 60.0)
    history(CLOSED)
    Waiting(history.close).result(within=30)
    may_answer.set()


def completed(rank: int) -> RoundCompleted:
    return RoundCompleted(**ABOUT, round=1, round_id="r", rank=rank, world=2, waited=0.1)


@pytest.mark.parametrize(
    ("events", "waited"),
    [
        ([completed(0)], 0),
        ([completed(1)], None),
        ([completed(1), MembersLost(**ABOUT, round=1, lost=1), NodeJoining(**ABOUT, addr="a")], 8),
        ([MembersLost(**ABOUT, round=1, lost=2)], None),  # it has come after all members had gone
        ([completed(0), NodeSpare(**ABOUT, round=2)], None),
        ([completed(0), CLOSED], None),
    ],
)
def test_liveness_entries_are_written_by_rank_0_or_a_survivor_of_a_node_loss(events, waited: float | None):
    timekeeper = Timekeeper()
    for second, event in enumerate(events):
        timekeeper.hear(event, second)
    assert getattr(timekeeper.make_stop("", 10, "noon"), "waited", None) == waited


@pytest.mark.parametrize(
    ("ranks_by_round", "first_step_at", "startup"),
    [
        pytest.param({2: 0}, 23, 3, id="a spare takes over"),
        pytest.param({1: 1, 3: 0}, 33, 3, id="it was a member before"),
        pytest.param({1: 1, 3: 0}, 13, None, id="its last step is from that earlier round"),
        pytest.param({2: 0}, None, None, id="no step yet"),
        pytest.param({1: 0}, 13, None, id="the first round"),
        pytest.param({1: 1, 2: 0}, 23, None, id="a survivor"),
    ],
)
def test_only_a_new_rank_0_reports_its_startup_and_only_once(ranks_by_round, first_step_at, startup):
    timekeeper = Timekeeper()
    for number, rank in ranks_by_round.items():
        place = {"round": number, "rank": rank, "world": 2}
        timekeeper.hear(RankAssigned(**ABOUT, **place), 10 * number)
        timekeeper.hear(RoundCompleted(**ABOUT, **place, round_id="r", waited=0.1), 10 * number + 1)
    assert [timekeeper.measure_startup(first_step_at) for _ in range(2)] == [startup, None]


def test_the_provisional_stop_with_the_startup_is_not_replaced(backend: MemoryBackend, monkeypatch):
    monkeypatch.setattr("rdzv_engine.history.timekeeper.SHORTEST_PAUSE", 0.01)
    history, seen = History(backend, 600.0), set()
    history.first_step_at = time.monotonic

    place = {"round": 2, "rank": 0, "world": 1}
    history(RankAssigned(**ABOUT, **place))
    history(RoundCompleted(**ABOUT, **place, round_id="r", waited=0.1, addr="gpu-1"))
    eventually("three stops were written", lambda: seen.update(backend.history()) or len(seen) > 3)
    history.close()

    stops = [decode_event(entry) for entry in backend.history()[1:]]
    assert [(stop.startup is not None, stop.addr) for stop in stops] == [(True, "gpu-1"), (False, "gpu-1")]


def test_liveness_entry_replaces_the_previous_one(backend: MemoryBackend, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("rdzv_engine.history.timekeeper.SHORTEST_PAUSE", 0.01)
    history, seen = History(backend, 600.0), set()
    history(completed(0))
    eventually("three signs were written", lambda: seen.update(backend.history()) or len(seen) > 3)
    history(NodeLeft(**ABOUT, reason="SIGTERM", kind="preempted"))
    history.close()
    assert [b"SIGTERM" in entry for entry in backend.history()] == [False, False, True]
    assert [decode_event(entry).leave_kind for entry in backend.history()[1:]] == ["", "preempted"]


@pytest.mark.parametrize(("was_failing", "kind"), [(False, "preempted"), (True, "other")])
def test_sigterm_does_not_hide_that_the_job_was_failing(cluster, was_failing: bool, kind: str):
    first, second = cluster.node(2, 2), cluster.node(2, 2)
    cluster.meet(first, second)
    if was_failing:
        failure = WorkerFailure(text="rank 1 exited with status 3", evidence=Evidence.UNEXPLAINED, symptom="3")
        second.handler.report_workers(WorkersEnded(None, failure, final=True))
        eventually("rank 0 hears of it", lambda: first.handler.news.is_failing, within=SOON)

    second.handler.leave("SIGTERM", SOON, kind="preempted")
    eventually("rank 0 hears of the loss", lambda: first.handler.news.restart is Restart.LOSS, within=SOON)
    first.handler.leave("SIGTERM", SOON, kind="preempted")

    history = MemoryBackend(cluster.store, "job-7").history()
    events = [decode_event(entry) for entry in history if entry]
    last_sign = [event for event in events if isinstance(event, JobStopped)][-1]
    assert last_sign.leave_kind == kind


@pytest.mark.parametrize("broken", ["remember", "history", "replace_entry", "origin"])
def test_the_writer_outlives_a_stray_exception_and_warns_once(backend: MemoryBackend, monkeypatch, caplog, broken: str):
    monkeypatch.setattr("rdzv_engine.history.timekeeper.SHORTEST_PAUSE", 0.01)
    failing = Mock(side_effect=OSError("The disk is gone."))
    history = History(backend, 600.0, origin=failing if broken == "origin" else str)

    with monkeypatch.context() as patch:
        if broken != "origin":
            patch.setattr(backend, broken, failing)
        history(completed(0))
        history(JoinVetoed(**ABOUT, reason="it is unfit"))
        history(JoinVetoed(**ABOUT, reason="it is still unfit"))
        eventually("the writer has tried again", lambda: failing.call_count >= 2)

    history(CLOSED)
    history.close()
    assert CLOSED in read_history(backend)
    assert caplog.text.count("OSError: The disk is gone.") == 1
