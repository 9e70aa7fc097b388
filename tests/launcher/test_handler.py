"""The handler that torch's agent calls."""

from __future__ import annotations

import importlib.util
import logging
import signal
from unittest.mock import Mock

import pytest
from rdzv_testing.suite import Waiting

from rdzv_core.api import Observers
from rdzv_launcher.log import log_of
from tests.engine.runtime.handlers import SOON, HandlerCluster
from tests.launcher.parts import hash_stores, torchrun_handler

if importlib.util.find_spec("torch") is not None:
    import torch.distributed as dist
    from torch.distributed.elastic.multiprocessing import SignalException
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, ProcessFailure
    from torch.distributed.elastic.rendezvous import api as torch_api

    from rdzv_launcher.handler import TorchrunHandler
    from rdzv_launcher.supervisor import leaving

pytestmark = [pytest.mark.needs_torch, pytest.mark.usefixtures("no_thread_stays")]


def failed_workers() -> Exception:
    failure = ProcessFailure(local_rank=0, pid=1, exitcode=1, error_file="<none>")
    return ChildFailedError("train.py", {0: failure})


@pytest.mark.parametrize(
    ("make", "outcome", "words"),
    [
        (lambda: None, "ended", "shutdown() was called"),
        (failed_workers, "failed", "no restart was left"),
        (KeyboardInterrupt, None, "interrupted"),
        (lambda: SignalException("x", signal.SIGTERM), None, "interrupted"),
        (lambda: SystemExit(143), None, "exits with status 143"),
        (lambda: SystemExit(0), None, "exits with status 0"),
        (lambda: torch_api.RendezvousClosedError("x"), None, "failed: RendezvousClosedError"),
        (lambda: torch_api.RendezvousTimeoutError("x"), None, "failed: RendezvousTimeoutError"),
        (AttributeError, None, "failed: AttributeError"),
    ],
)
def test_the_exception_in_flight_is_the_reason_of_a_shutdown(make, outcome: str | None, words: str):
    found, reason = leaving.infer_outcome(make())
    assert found == outcome
    assert words in reason


def test_handler_and_its_results_are_instances_of_torchs_classes(cluster: HandlerCluster):
    handler = torchrun_handler(cluster, 1, 1, stores=hash_stores())

    info = handler.next_rendezvous()

    assert isinstance(handler, torch_api.RendezvousHandler)
    assert isinstance(info, torch_api.RendezvousInfo)
    assert isinstance(info.bootstrap_store_info, torch_api.RendezvousStoreInfo)
    assert (info.rank, info.world_size) == (0, 1)
    assert info.bootstrap_store_info.master_port == cluster.register.rank_0_address.port
    assert isinstance(info.store, dist.Store)
    assert (handler.get_backend(), handler.get_run_id(), handler.use_agent_store) == ("redis", "job-7", True)
    assert (handler.num_nodes_waiting(), handler.is_closed()) == (0, False)

    handler.set_closed()
    assert handler.is_closed()


def test_handler_raises_torchs_error_classes(cluster: HandlerCluster):
    with pytest.raises(torch_api.RendezvousTimeoutError, match="did not complete"):
        torchrun_handler(cluster, 2, 2, join=0.2).next_rendezvous()
    cluster.store.cut()
    cut_off = torchrun_handler(cluster, 1, 1, join=0.2, close_timeout=0.2)
    for call in (cut_off.next_rendezvous, cut_off.set_closed, cut_off.is_closed):
        with pytest.raises(torch_api.RendezvousConnectionError, match="could not be reached"):
            call()


def run_and_shut_down(handler: TorchrunHandler, error: BaseException | None) -> None:
    """As torch's launcher does it."""
    try:
        handler.next_rendezvous()
        if error is not None:
            raise error
    finally:
        assert handler.shutdown() is True


@pytest.mark.parametrize(
    ("make", "outcome"),
    [
        (lambda: None, "ended"),
        (failed_workers, "failed"),
        (KeyboardInterrupt, None),
        (lambda: SystemExit(143), None),
        (lambda: RuntimeError("of the launcher"), None),
    ],
)
def test_a_shutdown_closes_the_run_only_if_its_reason_ends_the_job(cluster: HandlerCluster, make, outcome: str | None):
    handler, error = torchrun_handler(cluster, 1, 1, stores=hash_stores()), make()
    if error is None:
        run_and_shut_down(handler, error)
    else:
        with pytest.raises(type(error)):
            run_and_shut_down(handler, error)
    closed = cluster.register.closed
    assert (closed.outcome if closed else None) == outcome
    assert not cluster.records


def test_a_shutdown_never_raises(cluster: HandlerCluster, caplog, monkeypatch: pytest.MonkeyPatch):
    handler = torchrun_handler(cluster, 1, 1, stores=hash_stores())
    handler.next_rendezvous()
    monkeypatch.setattr(handler._handler, "end", lambda *args, **kwargs: 1 / 0)
    assert handler.shutdown() is False
    assert "the others notice after the keep-alive TTL" in caplog.text


def test_shutdown_returns_quickly_if_the_store_is_unreachable(cluster: HandlerCluster, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(leaving, "SHUTDOWN_SECONDS", 0.2)
    handler = torchrun_handler(cluster, 1, 1, stores=hash_stores(), close_timeout=600.0)
    handler.next_rendezvous()
    cluster.store.cut()
    assert Waiting(handler.shutdown).result(within=SOON) is False


def test_after_a_signal_the_last_line_comes_before_torchs_traceback(cluster: HandlerCluster, monkeypatch, caplog):
    monkeypatch.setattr(leaving, "SHUTDOWN_SECONDS", SOON)
    caplog.set_level(logging.INFO, "rdzv_core")
    launcher = torchrun_handler(cluster, 1, 1, stores=hash_stores())
    launcher._handler.observe(Observers(events=log_of(launcher._handler)))
    launcher.next_rendezvous()
    rounds = Mock(agent=None)

    leaving.leave_at_signal(launcher._handler, rounds, "its launcher got SIGTERM", "preempted")
    (when_workers_have_ended,) = rounds.supervision.workers.call_when_closed.call_args.args
    when_workers_have_ended()
    assert "This node leaves the run: its launcher got SIGTERM." in caplog.text


# --- the store is away when the job succeeds -------------------------------------------------------------------

WAITS = "for the backend to store that"
GIVES_UP = "Stop any spare"


@pytest.fixture
def succeed(cluster: HandlerCluster, monkeypatch: pytest.MonkeyPatch):
    """Let the only node of a job finish, and begin to leave. The store is cut before or after it has the end."""
    monkeypatch.setattr(leaving, "SHUTDOWN_SECONDS", 0.1)

    def start(close_timeout: float, *, is_end_stored: bool = False) -> Waiting:
        launcher = torchrun_handler(cluster, 1, 1, stores=hash_stores(), close_timeout=close_timeout)
        launcher.next_rendezvous()
        handler = launcher._handler
        if not is_end_stored:
            cluster.store.cut()
        handler.finish()
        cluster.until("the end", lambda: handler.news.closed if is_end_stored else handler.outcome)
        cluster.store.cut()
        return Waiting(lambda: launcher._leaving.after_success("the workers have finished"))

    return start


def test_shutdown_gives_up_storing_the_outcome_after_close_timeout(succeed, caplog):
    assert succeed(0.3).result(within=SOON) is False
    assert WAITS in caplog.text
    assert GIVES_UP in caplog.text


def test_shutdown_stores_the_outcome_when_the_store_is_back(succeed, cluster: HandlerCluster, caplog):
    ending = succeed(600.0)
    cluster.until("it waits", lambda: WAITS in caplog.text)
    handler = cluster.nodes[0].handler
    handler.end = Mock(wraps=handler.end)
    cluster.until("it tries again", lambda: handler.end.called)
    cluster.store.mend()

    ending.result(within=SOON)
    assert cluster.register.closed.outcome == "success"
    assert GIVES_UP not in caplog.text


def test_shutdown_does_not_wait_for_a_lost_store_if_the_outcome_is_stored(succeed, caplog):
    """A node may host the store, and exit first."""
    succeed(600.0, is_end_stored=True).result(within=SOON)
    assert WAITS not in caplog.text
    assert GIVES_UP not in caplog.text
