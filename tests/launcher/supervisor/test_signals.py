"""What a launcher does at a signal."""

from __future__ import annotations

import importlib.util
import os
import signal
import threading
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest
from rdzv_testing.suite import Waiting, eventually, together

from rdzv_launcher.private_torch.agent import LAUNCHER
from tests.engine.runtime.handlers import SOON, HandlerCluster
from tests.launcher.parts import SIGNALS, LeaveRecorder, called_from, hash_stores, kill, torchrun_handler
from tests.shortages import no_threads

if importlib.util.find_spec("torch") is not None:
    from torch.distributed.elastic.multiprocessing import SignalException
    from torch.distributed.elastic.multiprocessing import api as torch_processes

    from rdzv_launcher.handler import TorchrunHandler
    from rdzv_launcher.run_switching import RunSwitchingHandler
    from rdzv_launcher.supervisor import signals as launcher_signals
    from rdzv_launcher.supervisor.signals import ECHO_SECONDS, LeaveSignals

pytestmark = [pytest.mark.needs_torch, pytest.mark.usefixtures("no_thread_stays")]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT])
def test_signal_during_the_first_rendezvous_leaves_the_run_and_exits(leaves: LeaveRecorder, number: signal.Signals):
    """torch has no handlers yet: without ours the process would die without a word to anybody."""
    with pytest.raises(SystemExit) as seen, LeaveSignals(leaves).handle_unhandled():
        kill(number)
    assert seen.value.code == 128 + number
    assert leaves.reasons == [f"its launcher got {number.name}"]
    assert signal.getsignal(number) is signal.SIG_DFL, "as it was before"


def test_ctrl_c_during_the_first_rendezvous_stays_a_keyboard_interrupt(leaves: LeaveRecorder):
    """torch calls shutdown() for it, which leaves."""
    with LeaveSignals(leaves).handle_unhandled():
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGQUIT])
def test_signal_that_a_shell_script_ignores_ends_a_waiting_node(leaves: LeaveRecorder, number: signal.Signals):
    signal.signal(number, signal.SIG_IGN)
    with pytest.raises(SystemExit) as seen, LeaveSignals(leaves).handle_unhandled():
        kill(number)
    assert (seen.value.code, leaves.reasons) == (128 + number, [f"its launcher got {number.name}"])
    assert signal.getsignal(number) is signal.SIG_IGN, "as it was before"


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGTERM])
def test_signal_that_nohup_or_the_user_ignores_stays_ignored(leaves: LeaveRecorder, number: signal.Signals):
    signal.signal(number, signal.SIG_IGN)
    with LeaveSignals(leaves).handle_unhandled():
        assert signal.getsignal(number) is signal.SIG_IGN


@pytest.mark.usefixtures("leaves")
def test_ctrl_c_ends_a_background_node_that_still_searches_for_its_run():
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    search = Mock(find_first=partial(kill, signal.SIGINT))
    with pytest.raises(SystemExit, match="130"):
        RunSwitchingHandler(search, Mock(), ())


def test_existing_signal_handlers_are_kept_during_the_first_rendezvous(leaves: LeaveRecorder):
    def mine(*_: Any) -> None: ...

    signal.signal(signal.SIGTERM, mine)
    with LeaveSignals(leaves).handle_unhandled():
        assert signal.getsignal(signal.SIGTERM) is mine
        assert signal.getsignal(signal.SIGHUP) is not signal.SIG_DFL


def test_signal_handler_installed_during_the_first_rendezvous_is_kept(leaves: LeaveRecorder):
    def mine(*_: Any) -> None: ...

    with LeaveSignals(leaves).handle_unhandled():
        signal.signal(signal.SIGTERM, mine)
    assert signal.getsignal(signal.SIGTERM) is mine


def test_signal_before_torch_installs_its_handlers_still_leaves_the_run(leaves: LeaveRecorder):
    signals = LeaveSignals(leaves)
    with signals.handle_unhandled():
        pass

    with pytest.raises(SystemExit) as seen:
        kill(signal.SIGTERM)
    assert (seen.value.code, leaves.reasons) == (143, ["its launcher got SIGTERM"])

    signals.restore()
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL

    as_torch_installs_them()
    signals.restore()
    assert signal.getsignal(signal.SIGTERM) is torch_processes._terminate_process_handler


def test_handled_signals_follow_torchelastic_signals_to_handle(leaves: LeaveRecorder, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGHUP, SIGNONSENSE,SIGUSR1")
    before = signal.getsignal(signal.SIGUSR1)
    signals = LeaveSignals(leaves)
    with signals.handle_unhandled():
        assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
        assert signal.getsignal(signal.SIGHUP) is not signal.SIG_DFL
        assert signal.getsignal(signal.SIGUSR1) is not before
    signals.restore()
    assert signal.getsignal(signal.SIGUSR1) is before


def as_torch_installs_them() -> None:
    """torch does so whenever it starts workers."""
    for number in SIGNALS:
        signal.signal(number, torch_processes._terminate_process_handler)


@pytest.mark.parametrize("number", SIGNALS)
def test_wrapped_handler_leaves_the_run_and_then_raises_torchs_exception(leaves: LeaveRecorder, number: signal.Signals):
    as_torch_installs_them()
    LeaveSignals(leaves).wrap()
    with pytest.raises(SignalException) as seen:
        kill(number)
    assert seen.value.sigval == number
    assert leaves.kinds == [{signal.SIGTERM: "preempted", signal.SIGHUP: "other"}.get(number, "interrupted")]
    assert leaves.reasons == [f"its launcher got {number.name}"]


def test_sigusr1_leaves_the_run_only_after_a_delay(leaves: LeaveRecorder, monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGUSR1")
    monkeypatch.setattr(threading, "Timer", timer := Mock())
    before = signal.signal(signal.SIGUSR1, torch_processes._terminate_process_handler)
    LeaveSignals(leaves).wrap()

    with pytest.raises(SignalException):
        kill(signal.SIGUSR1)
    signal.signal(signal.SIGUSR1, before)
    assert leaves.reasons == []

    _, later, arguments = timer.call_args.args
    later(*arguments)
    assert leaves.reasons == ["its launcher got SIGUSR1"]


@pytest.mark.usefixtures("leaves")  # it restores the handlers
@pytest.mark.parametrize("options", [{}, {"fail_when_drained": True}, {"leave_notice": 60}], ids=str)
def test_a_sigterm_that_comes_twice_at_once_counts_once(cluster: HandlerCluster, monkeypatch, clock: Mock, options):
    handler = TorchrunHandler(cluster.node(1, 1, **options).handler, "redis")
    monkeypatch.setattr(type(handler._rounds), "state_of_workers", "HEALTHY")
    as_torch_installs_them()
    handler._signals.wrap()

    raised_at = []
    for now in (0.0, 0.002, 5.0):
        clock.return_value = now
        try:
            kill(signal.SIGTERM)
        except SignalException:
            raised_at.append(now)
    assert raised_at == ([5.0] if "leave_notice" in options else [0.0, 5.0])


def test_torchs_handlers_are_wrapped_once_and_anew_when_they_are_installed_anew(leaves: LeaveRecorder):
    signals = LeaveSignals(leaves)
    as_torch_installs_them()
    signals.wrap()
    first = signal.getsignal(signal.SIGTERM)

    signals.wrap()
    assert signal.getsignal(signal.SIGTERM) is first

    as_torch_installs_them()
    signals.wrap()
    second = signal.getsignal(signal.SIGTERM)
    assert second is not first

    with pytest.raises(SignalException):
        kill(signal.SIGTERM)
    assert len(leaves.reasons) == 1


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr(launcher_signals, "monotonic", clock := Mock(return_value=0.0))
    return clock


@pytest.mark.usefixtures("clock")
@pytest.mark.parametrize("times", [1, 2])
def test_a_signal_while_workers_start_takes_effect_once_when_all_have_started(leaves: LeaveRecorder, times: int):
    with pytest.raises(SignalException), LeaveSignals(leaves).held_back():
        as_torch_installs_them()
        for _ in range(times):
            kill(signal.SIGTERM)
        leaves.reasons.append("all have started")
    assert leaves.reasons == ["all have started", "its launcher got SIGTERM"]


def test_a_later_second_signal_ends_a_start_that_hangs(leaves: LeaveRecorder, clock: Mock):
    with pytest.raises(SignalException), LeaveSignals(leaves).held_back():
        as_torch_installs_them()
        kill(signal.SIGTERM)
        clock.return_value = ECHO_SECONDS
        kill(signal.SIGINT)
        leaves.reasons.append("all have started")
    assert leaves.reasons == ["its launcher got SIGINT"]


@pytest.mark.parametrize("knows_torch", [True, False])
def test_after_the_start_torchs_handlers_are_back_and_wrapped(leaves: LeaveRecorder, monkeypatch, knows_torch: bool):
    torchs = torch_processes._terminate_process_handler
    if not knows_torch:
        monkeypatch.setattr(launcher_signals, "find_signal_handler", lambda: None)
    with LeaveSignals(leaves).held_back():
        as_torch_installs_them()
    assert torch_processes._terminate_process_handler is torchs
    with pytest.raises(SignalException):
        kill(signal.SIGHUP)
    assert leaves.reasons == ["its launcher got SIGHUP"]


def test_torch_handler_inside_a_partial_does_not_defer_signals_after_the_start(leaves: LeaveRecorder):
    with LeaveSignals(leaves).held_back():
        signal.signal(signal.SIGTERM, partial(torch_processes._terminate_process_handler))
    with pytest.raises(SignalException):
        kill(signal.SIGTERM)
    assert leaves.reasons == ["its launcher got SIGTERM"]


@pytest.mark.parametrize("ignored", SIGNALS)
def test_only_sighup_stays_ignored_when_torch_starts_workers(leaves: LeaveRecorder, ignored: int):
    def note() -> None:
        seen.append({number for number in SIGNALS if signal.getsignal(number) is signal.SIG_IGN})

    seen: list[set[int]] = []
    signal.signal(ignored, signal.SIG_IGN)
    with LeaveSignals(leaves).held_back():
        torch_processes.PContext.start(MagicMock(_start=note))
    note()
    assert seen == [{ignored} & {signal.SIGHUP}] * 2
    assert torch_processes.signal is signal


def test_a_worker_that_was_forked_during_the_start_holds_no_signal_back(leaves: LeaveRecorder, monkeypatch):
    with LeaveSignals(leaves).held_back(), monkeypatch.context() as in_the_fork:
        as_torch_installs_them()
        in_the_fork.setattr(os, "getpid", Mock(return_value=os.getpid() + 1))
        with pytest.raises(SignalException):
            kill(signal.SIGTERM)
    assert leaves.reasons == []


def test_handlers_of_others_are_not_wrapped(leaves: LeaveRecorder):
    def mine(*_: Any) -> None: ...

    signal.signal(signal.SIGTERM, mine)
    LeaveSignals(leaves).wrap()
    assert signal.getsignal(signal.SIGTERM) is mine
    assert signal.getsignal(signal.SIGHUP) is signal.SIG_DFL


def test_only_the_main_thread_touches_signals(leaves: LeaveRecorder):
    as_torch_installs_them()
    signals = LeaveSignals(leaves)

    def elsewhere() -> Any:
        signals.wrap()
        with signals.handle_unhandled():
            return signal.getsignal(signal.SIGTERM)

    (handler,) = together([elsewhere])
    assert handler is torch_processes._terminate_process_handler


def test_signal_in_a_forked_child_does_not_make_the_parent_leave(
    leaves: LeaveRecorder, monkeypatch: pytest.MonkeyPatch
):
    as_torch_installs_them()
    signals = LeaveSignals(leaves)
    signals.wrap()
    wrapped = signal.getsignal(signal.SIGTERM)

    parent = os.getpid()
    monkeypatch.setattr(os, "getpid", lambda: parent + 1)
    with pytest.raises(SignalException):
        wrapped(signal.SIGTERM, None)
    signal.signal(signal.SIGHUP, torch_processes._terminate_process_handler)
    signals.wrap()
    monkeypatch.undo()

    assert leaves.reasons == []
    assert signal.getsignal(signal.SIGHUP) is torch_processes._terminate_process_handler


@pytest.mark.parametrize("call", ["num_nodes_waiting", "next_rendezvous"])
def test_rendezvous_handler_calls_wrap_torchs_signal_handlers(
    cluster: HandlerCluster, leaves: LeaveRecorder, call: str
):
    handler = torchrun_handler(cluster, 1, 1, stores=hash_stores())
    handler.next_rendezvous()
    as_torch_installs_them()
    getattr(handler, call)()
    with pytest.raises(SignalException):
        kill(signal.SIGTERM)
    eventually("the record is withdrawn", lambda: not cluster.records, within=SOON)
    assert cluster.register.closed is None


def test_signal_during_the_first_rendezvous_withdraws_the_node(cluster: HandlerCluster, leaves: LeaveRecorder):
    handler = torchrun_handler(cluster, 2, 2)

    def once_it_waits() -> None:
        eventually("its record is there", lambda: cluster.records, within=SOON)
        kill(signal.SIGTERM)

    killer = Waiting(once_it_waits)
    with pytest.raises(SystemExit) as seen:
        handler.next_rendezvous()
    killer.result(within=SOON)
    assert seen.value.code == 143
    eventually("the record is withdrawn", lambda: not cluster.records, within=SOON)


def test_added_signal_without_a_thread_still_leaves_late_and_reaches_its_handler(monkeypatch):
    calls = Mock()
    monkeypatch.setattr("rdzv_launcher.supervisor.signals.sleep", calls.sleep)
    signals = LeaveSignals(calls.leave)
    with no_threads():
        signals._leave_before(calls.handler)(signal.SIGUSR1, None)
    assert [name for name, *_ in calls.mock_calls] == ["sleep", "leave", "handler"]


# --- the exception of a signal is dropped --------------------------------------------------------------------


def in_torchrun(call: Callable[[], Any]) -> Any:
    return called_from(LAUNCHER, call)


def drop(number: int) -> None:
    """Get a signal, and drop its exception as a finalizer does."""
    with pytest.raises((SignalException, SystemExit)):
        kill(number)


@pytest.mark.parametrize("number", SIGNALS)
def test_dropped_exception_of_a_signal_is_raised_again_in_torchrun(leaves: LeaveRecorder, number: signal.Signals):
    as_torch_installs_them()
    signals = LeaveSignals(leaves)
    signals.wrap()
    in_torchrun(partial(drop, number))

    with pytest.raises(SignalException) as seen:
        signals.raise_dropped()
    assert seen.value.sigval == number


def test_library_program_that_catches_the_exception_of_a_signal_goes_on(leaves: LeaveRecorder):
    as_torch_installs_them()
    signals = LeaveSignals(leaves)
    signals.wrap()
    drop(signal.SIGTERM)
    signals.raise_dropped()


def test_sigterm_that_is_a_notice_raises_nothing_later(leaves: LeaveRecorder):
    as_torch_installs_them()
    signals = LeaveSignals(leaves, postpone=lambda: True)
    signals.wrap()
    in_torchrun(partial(kill, signal.SIGTERM))
    signals.raise_dropped()


@pytest.mark.usefixtures("leaves")
@pytest.mark.parametrize("is_spare", [False, True], ids=["too few nodes", "spare"])
def test_signal_that_is_dropped_during_a_join_gives_its_usual_status(cluster: HandlerCluster, monkeypatch, is_spare):
    if is_spare:
        cluster.meet(cluster.node(2, 2), cluster.node(2, 2))
    handler = torchrun_handler(cluster, 2, 2)
    refuse_after_shutdown = handler._handler._refuse_after_shutdown

    def drop_once_it_waits() -> None:
        refuse_after_shutdown()
        if checks.call_count == 2:  # the node's threads run now
            drop(signal.SIGTERM)

    monkeypatch.setattr(handler._handler, "_refuse_after_shutdown", checks := Mock(side_effect=drop_once_it_waits))
    with pytest.raises(SystemExit, match="143"):
        in_torchrun(handler.next_rendezvous)


@pytest.mark.usefixtures("leaves")
@pytest.mark.parametrize("call", ["num_nodes_waiting", "next_rendezvous", "start of workers", "exit barrier"])
def test_next_call_of_the_agent_raises_a_dropped_signal(cluster: HandlerCluster, call: str):
    handler = torchrun_handler(cluster, 1, 1, stores=hash_stores())
    handler.next_rendezvous()
    calls = {
        "num_nodes_waiting": handler.num_nodes_waiting,
        "next_rendezvous": handler.next_rendezvous,
        "start of workers": partial(handler._start_workers, Mock()),
        "exit barrier": handler._rounds.await_outcome,
    }
    in_torchrun(partial(drop, signal.SIGHUP))

    with pytest.raises(SystemExit, match="129"):
        in_torchrun(calls[call])


@pytest.mark.usefixtures("leaves")
@pytest.mark.parametrize(("is_signalled", "status"), [(True, 143), (False, 75)])
def test_error_after_a_dropped_signal_is_no_accident(cluster: HandlerCluster, monkeypatch, is_signalled, status):
    monkeypatch.setattr("rdzv_launcher.rules.accidents.TRIAL_SECONDS", 0.0)
    handler = torchrun_handler(cluster, 1, 1, stores=hash_stores(), fail_when_drained=True)
    handler.next_rendezvous()
    if is_signalled:
        in_torchrun(partial(drop, signal.SIGTERM))

    with pytest.raises(SystemExit) as seen:
        try:
            raise OSError("the disk is full")
        finally:
            in_torchrun(handler.shutdown)
    assert seen.value.code == status
