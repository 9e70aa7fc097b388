"""Who gets SIGTERM at the start of a notice, and how often. ``decide-tell.txt`` has the leader's part of the rule."""

from __future__ import annotations

import os
import signal
import time
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from rdzv_testing.suite import eventually

from rdzv_engine.for_launcher import News
from rdzv_launcher.proc import processes
from rdzv_launcher.rules.signs import Signs
from rdzv_launcher.rules.supervise import SIGNAL_SECONDS, Limits
from rdzv_launcher.supervisor.early_sigterm import needs_early_sigterm
from rdzv_launcher.worker.board import Notice
from tests.launcher.node import Node
from tests.launcher.scripted import SHELL, ScriptedProcess, await_end

pytestmark = pytest.mark.needs_torch

handling = partial(Signs, handles_sigterm=True)

# Each row has the signs of a worker, those of its sibling, and whether the worker gets the signal.
RULE = {
    "it handles SIGTERM": (handling(), Signs(), True),
    "it handles SIGTERM, in a regular save": (handling(saving=1.0), Signs(), True),
    "it has no handler, in a regular save": (Signs(saving=1.0), handling(), False),
    "Slurm has signalled it": (handling(got_sigterm=True), Signs(), False),
    "only its sibling was signalled": (handling(), handling(got_sigterm=True), True),
    "it has just begun to ask": (handling(asks_for_notices=True), Signs(), False),
    "its sibling has just begun to ask": (handling(), Signs(asks_for_notices=True), False),
    "our callback has not asked yet": (handling(has_callback=True), Signs(), False),
    "it exits after an exception": (handling(raised=1.0, ended=1.0), Signs(), False),
}


@pytest.mark.parametrize(("signs", "sibling", "expected"), RULE.values(), ids=RULE)
def test_rule(signs, sibling, expected):
    assert needs_early_sigterm(signs, [signs, sibling]) is expected


# --- with real processes -------------------------------------------------------------------------------------

COUNTS = "got = []; signal.signal(signal.SIGTERM, lambda *_: got.append(1))"
TRAPS = ("sh", "-c", 'trap : TERM; "$@"', "sh")
FORWARDS = ("sh", "-c", """trap 'kill $!' TERM; exec 3<&0; "$@" <&3 & while kill -0 $!; do wait $!; done""", "sh")


@pytest.fixture
def launch(share, orphans):
    memory = share(leave_notice=25.0)
    return lambda *scripted: Node(scripted, memory, orphans)


@pytest.fixture
def start_counter(start_process):
    def start(*wrapper: str, rank: int | None = 0) -> ScriptedProcess:
        worker = start_process(*wrapper, rank=rank)
        worker.do(COUNTS)
        return worker

    return start


def signals_of(worker: ScriptedProcess) -> int:
    return worker.get("len(got)")


def read_signs(node: Node) -> None:
    for sampler in node.samplers.values():
        sampler.look(node.now, Mock())


def run_notice(node: Node, signals: int = 5) -> None:
    for _ in range(signals):
        read_signs(node)
        node.workers.early_sigterm.send_next(node.now)


@pytest.mark.parametrize("wrapper", [(), SHELL, TRAPS, (*TRAPS, *SHELL)], ids=["none", "shell", "trap", "two shells"])
def test_a_program_gets_one_signal_at_the_start_and_none_at_the_end(launch, start_counter, wrapper, caplog):
    caplog.set_level("INFO", "rdzv_core")
    worker = start_counter(*wrapper)
    node = launch(worker)

    run_notice(node)
    assert signals_of(worker) == 1

    node.workers.terminate()
    node.has_processes()
    assert signals_of(worker) == 1
    assert caplog.text.count("Sending SIGTERM to rank 0 now") == 1


def test_a_signal_that_a_wrapper_passes_on_stays_the_only_one(launch, start_counter):
    worker = start_counter(*FORWARDS)
    node = launch(worker)

    run_notice(node, signals=1)
    eventually("the wrapper has passed it on", lambda: signals_of(worker))
    run_notice(node)
    node.workers.terminate()

    assert signals_of(worker) == 1


def test_a_shell_does_not_go_on_as_if_the_training_had_finished(launch, start_counter, tmp_path):
    worker = start_counter("sh", "-c", '"$@" && touch finished', "sh")

    run_notice(launch(worker))
    worker.tell("os._exit(0)")

    await_end(worker.pid, worker.process.pid)
    assert not (tmp_path / "finished").exists()


@pytest.mark.parametrize("wrapper", [(), SHELL, TRAPS, FORWARDS], ids=["none", "shell", "trap", "forwarding trap"])
def test_a_rank_without_a_handler_runs_until_the_end_of_the_notice(launch, start_counter, start_process, wrapper):
    rank_0 = start_counter()
    rank_1 = start_process(*wrapper, rank=1)
    node = launch(rank_0, rank_1)

    run_notice(node)
    assert signals_of(rank_0) == 1
    assert rank_1.get("'it lives'")
    assert rank_1.process.poll() is None

    node.workers.terminate()
    await_end(rank_1.pid)


NO_HANDLER = {
    "it has removed its handler": f"{COUNTS}; signal.signal(signal.SIGTERM, signal.SIG_DFL)",
    "it only dumps its stack": "import faulthandler; faulthandler.register(signal.SIGTERM, chain=True)",
    "only its child had a handler": "fork(then=int, first=lambda: signal.signal(signal.SIGTERM, print))",
}


@pytest.mark.parametrize("line", NO_HANDLER.values(), ids=NO_HANDLER)
def test_only_the_programs_present_handler_in_python_counts(launch, start_process, line):
    worker = start_process(rank=0)
    worker.do(line)

    run_notice(launch(worker))

    assert worker.get("'it lives'")


def test_a_program_without_the_worker_api_gets_the_signal_at_the_end(launch, start_counter):
    worker = start_counter(rank=None)
    node = launch(worker)

    run_notice(node)
    assert signals_of(worker) == 0

    node.workers.terminate()
    assert signals_of(worker) == 1


def start_echo(worker: ScriptedProcess) -> int:
    """Start a child that answers. When the worker has ended, it waits for a named pipe."""
    worker.do("from subprocess import PIPE, Popen")
    worker.do("child = Popen(['cat', '-', 'fifo'], stdin=PIPE, stdout=PIPE, bufsize=0)")
    return worker.own(worker.get("child.pid"))


def does_echo_answer(worker: ScriptedProcess) -> bool:
    return worker.get("child.stdin.write(b'?') and child.stdout.read(1)") == b"?"


def test_a_loader_lives_until_the_end_of_the_notice_and_an_uploader_until_the_end_of_the_save(launch, start_counter):
    worker = start_counter()
    worker.do("os.mkfifo('fifo')")
    loader = start_echo(worker)
    node = launch(worker)

    run_notice(node)
    assert does_echo_answer(worker)
    uploader = start_echo(worker)

    node.workers.terminate()
    await_end(loader)
    node.has_processes()
    assert does_echo_answer(worker)

    worker.tell("os._exit(0)")
    await_end(worker.pid)
    assert processes.is_alive(uploader)
    node.has_processes()
    await_end(uploader)


def test_a_program_that_asks_late_and_waits_in_saved_is_still_stopped(launch, start_counter):
    worker = start_counter()
    node = launch(worker)
    node.memory.post(Notice("a host leaves", deadline=1e9))
    run_notice(node)
    assert signals_of(worker) == 1

    worker.tell("worker.saved(wait=True)")
    node.workers.terminate()

    eventually("it has ended", lambda: not node.has_processes())
    assert worker.process.wait() == -signal.SIGTERM


@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, -signal.SIGKILL), (signal.SIGHUP, -signal.SIGHUP)])
def test_a_launcher_that_ends_passes_on_any_signal_but_a_second_sigterm(
    launch, start_counter, start_process, number, status
):
    saver = start_counter()
    other = start_process(rank=1)
    node = launch(saver, other)
    run_notice(node)
    saver.do("signal.signal(signal.SIGTERM, signal.SIG_DFL)")

    node.context._close(death_sig=number, timeout=0.2)

    assert (saver.process.wait(), other.process.wait()) == (status, -number)


# --- in the supervisor ---------------------------------------------------------------------------------------


@pytest.fixture
def supervise(monkeypatch):
    """Let the supervisor look twice. Return its waits, in their order."""
    from rdzv_launcher.supervisor import supervision

    def look(node: Node, news: News, during_pause=lambda: None) -> list[object]:
        waits = []

        def pause(seconds):
            waits.append(seconds)
            during_pause()

        monkeypatch.setattr(supervision, "time", SimpleNamespace(monotonic=time.monotonic, sleep=pause))
        monkeypatch.setattr(supervision, "await_all_before_early_sigterm", lambda *_: waits.append("all members"))
        handler = Mock(news=news, notice=Notice("it leaves", 1e9))
        monitor = Mock(samplers=node.samplers, check=lambda _: read_signs(node))
        supervisor = supervision.Supervision(handler, Limits(), Mock(), monitor, lambda: None)
        supervisor.workers = node.workers

        for _ in range(2):
            supervisor.take_over(node.agent, node.ask_agent)
        return waits

    return look


def test_the_members_meet_before_they_send_the_signal(launch, start_counter, supervise):
    worker = start_counter()
    assert supervise(launch(worker), News(has_unasked_notice=True)) == ["all members", SIGNAL_SECONDS]
    assert signals_of(worker) == 1


def test_a_notice_without_the_leaders_mark_releases_no_signal(launch, start_counter, supervise):
    """Without the backend, or with an older leader, this node has only its own notice."""
    worker = start_counter()
    assert supervise(launch(worker), News(has_own_notice=True)) == []
    assert signals_of(worker) == 0


def test_a_schedulers_signal_that_comes_a_moment_later_is_not_repeated(launch, start_counter, supervise):
    worker = start_counter()

    def signal_as_slurm():
        os.kill(worker.pid, signal.SIGTERM)
        assert signals_of(worker) == 1

    supervise(launch(worker), News(has_unasked_notice=True), signal_as_slurm)

    assert signals_of(worker) == 1
