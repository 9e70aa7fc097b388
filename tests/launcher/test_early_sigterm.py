"""Who gets SIGTERM at the start of a notice, and how often. ``decide-tell.txt`` has the leader's part of the rule."""

from __future__ import annotations

import os
import signal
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

# Each row has a worker's signs, whether it has a handler, the signs of its sibling, and whether it gets the signal.
RULE = {
    "it handles SIGTERM": (Signs(), True, Signs(), True),
    "it handles SIGTERM, in a regular save": (Signs(saving=1.0), True, Signs(), True),
    "it has no handler, in a regular save": (Signs(saving=1.0), False, Signs(), False),
    "the system does not show handlers": (Signs(), None, Signs(), False),
    "Slurm has signalled it": (Signs(got_sigterm=True), True, Signs(), False),
    "only its sibling was signalled": (Signs(), True, Signs(got_sigterm=True), True),
    "it has just begun to ask": (Signs(asks_for_notices=True), True, Signs(), False),
    "its sibling has just begun to ask": (Signs(), True, Signs(asks_for_notices=True), False),
    "our callback has not asked yet": (Signs(has_callback=True), True, Signs(), False),
    "it exits after an exception": (Signs(raised=1.0, ended=1.0), True, Signs(), False),
}


@pytest.mark.parametrize(("signs", "has_handler", "sibling", "expected"), RULE.values(), ids=RULE)
def test_rule(signs, has_handler, sibling, expected):
    assert needs_early_sigterm(signs, [signs, sibling], has_handler=has_handler) is expected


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


def run_notice(node: Node, looks: int = 5) -> None:
    """The first look only notices the notice. Each later one may send a signal."""
    for _ in range(looks):
        node.now += SIGNAL_SECONDS
        for sampler in node.samplers.values():
            sampler.look(node.now, Mock())
        node.workers.early_sigterm.send_if_due(node.now)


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

    run_notice(node, looks=2)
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


def test_a_schedulers_signal_that_comes_a_moment_later_is_not_repeated(launch, start_counter):
    worker = start_counter()
    node = launch(worker)

    run_notice(node, looks=1)
    assert signals_of(worker) == 0
    os.kill(worker.pid, signal.SIGTERM)
    assert signals_of(worker) == 1

    run_notice(node)
    assert signals_of(worker) == 1


def test_a_program_without_the_worker_api_gets_the_signal_at_the_end(launch, start_counter):
    worker = start_counter(rank=None)
    node = launch(worker)

    run_notice(node)
    assert signals_of(worker) == 0

    node.workers.terminate()
    assert signals_of(worker) == 1


def test_children_get_sigterm_only_when_the_program_has_ended(launch, start_counter):
    worker = start_counter()
    worker.do(
        "from subprocess import Popen, PIPE; child = Popen(['cat', '-', 'fifo'], stdin=PIPE, stdout=PIPE, bufsize=0)"
    )
    worker.do("os.mkfifo('fifo')")  # the child waits for it after the program has ended
    child = worker.own(worker.get("child.pid"))
    node = launch(worker)

    run_notice(node)
    node.workers.terminate()
    node.has_processes()
    assert worker.get("child.stdin.write(b'?') and child.stdout.read(1)") == b"?"

    worker.tell("os._exit(0)")
    await_end(worker.pid)
    assert processes.is_alive(child)
    node.has_processes()
    await_end(child)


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


@pytest.mark.parametrize("is_unasked", [True, False])
def test_only_the_leaders_mark_releases_the_signal(launch, start_process, is_unasked):
    """Without the backend, or with an older leader, this node has only its own notice."""
    from rdzv_launcher.supervisor.supervision import Supervision

    node = launch(start_process())
    node.workers.early_sigterm = Mock()
    handler = Mock(news=News(has_own_notice=True, has_unasked_notice=is_unasked), notice=Notice("it leaves", 1e9))
    supervision = Supervision(handler, Limits(), Mock(), Mock(samplers=node.samplers), lambda: None)
    supervision.workers = node.workers

    supervision.take_over(node.agent, node.ask_agent)

    assert node.workers.early_sigterm.send_if_due.called == is_unasked
