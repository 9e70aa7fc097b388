"""How the signs of real workers get to the watchers, and how their answers are carried out."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any
from unittest.mock import Mock

import pytest

from rdzv_core.events import StartedOver
from rdzv_engine.for_launcher import News, Restart, WorkersCounted, WorkersPaced, WorkersSaved, WorkersStalled
from rdzv_launcher import watchers
from rdzv_launcher.proc import processes, sources
from rdzv_launcher.sampling.monitor import Monitor, create_watchers
from rdzv_launcher.watchers.interface import Action, Emit, NodeSnapshot, Round, Say, Watcher
from rdzv_launcher.worker import board
from rdzv_launcher.worker.samples import VARIABLE, Awaited, Sample, find_samples
from tests.launcher.scenes import OPTIONS
from tests.launcher.scripted import await_state, end


@pytest.fixture
def create(monkeypatch, start_process, whole_stacks):
    """Returns a monitor with these options, and its handler."""
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    with ExitStack() as stack:

        def create(**options: Any) -> tuple[Monitor, Mock]:
            handler = Mock(options=OPTIONS | options, notice=None, news=News())
            monitor = Monitor(handler, create_watchers(handler), "job", 2)
            stack.callback(monitor.end, 1e9)
            return monitor, handler

        yield create


def reported(handler: Mock, kind: type) -> list[Any]:
    return [call.args[0] for call in handler.report_workers.call_args_list if isinstance(call.args[0], kind)]


def test_monitor_calls_a_newly_listed_watcher_and_executes_its_actions(create, start_process, monkeypatch, caplog):
    heard = []

    class New(Watcher):
        def begin(self, this: Round, /) -> Iterator[Action]:
            yield Say(logging.WARNING, f"Round {this.number} has begun.")

        def look(self, scene: NodeSnapshot, /) -> Iterator[Action]:
            yield WorkersPaced(scene.signs_by_rank[5].work_seconds)
            yield Emit(StartedOver, {"step": scene.signs_by_rank[5].step})

        def hear(self, event: Any, /) -> None:
            heard.append(event)

    monkeypatch.setattr(watchers, "BUILT_IN", (*watchers.BUILT_IN, New))
    monitor, handler = create()
    worker = start_process(rank=5)
    monitor.begin(Round(number=3), {5: worker.pid})
    worker.do("worker.progress(7, work=0.5)")
    monitor.check(1)
    handler.observe.call_args.args[0].events("an event")
    assert (caplog.messages, heard) == (["Round 3 has begun."], ["an event"])
    assert reported(handler, WorkersPaced) == [WorkersPaced(0.5)]
    handler.report_event.assert_called_once_with(StartedOver, step=7)


@pytest.mark.parametrize(("why", "hangs_at"), [("nothing", 101), ("suspension", 160), ("notice", 159)])
def test_the_time_of_a_suspension_or_a_notice_does_not_count_towards_a_hang(create, start_process, why, hangs_at):
    (monitor, handler), worker = create(hang_timeout=100.0), start_process()
    monitor.begin(Round(), {0: worker.pid})
    find_samples().write(0, Sample(worker.pid, 1.0, 1.0, 1.0, {"0g": 7}, []))
    for now in range(1, 200):
        handler.notice = board.Notice("gpu-07 leaves", 60) if why == "notice" and 50 <= now < 60 else None
        if not (why == "suspension" and 50 <= now < 60):
            monitor.check(now)
        if reported(handler, WorkersCounted):
            break
    assert now == hangs_at


@pytest.mark.parametrize(("busy_share", "finds_hang"), [(1.0, True), (0.1, False)], ids=["it works", "it is suspended"])
def test_busy_launcher_is_not_mistaken_for_a_suspended_one(create, start_process, monkeypatch, busy_share, finds_hang):
    now = 0
    monkeypatch.setattr(processes, "read_own_busy_time", lambda: busy_share * now)
    (monitor, handler), worker = create(hang_timeout=100.0), start_process()
    monitor.begin(Round(), {0: worker.pid})
    find_samples().write(0, Sample(worker.pid, 1.0, 1.0, 1.0, {"0g": 7}, []))
    for now in range(1, 200, 20):
        monitor.check(now)
    assert bool(reported(handler, WorkersCounted)) == finds_hang


def test_a_notice_reaches_the_workers(create, start_process):
    monitor, handler = create()
    monitor.begin(Round(), {0: start_process().pid})
    handler.notice = board.Notice("gpu-07 leaves", 60)
    monitor.check(1)
    assert board.find_board().notice() == handler.notice


@pytest.mark.parametrize("saves", [False, True])
def test_soft_notice_does_not_expire_while_a_child_of_the_worker_saves(create, start_process, saves):
    (monitor, handler), worker = create(), start_process()
    monitor.begin(Round(), {0: worker.pid})
    handler.notice = board.Notice("a node joins", 5)
    handler.news = News(has_soft_notice=True)
    monitor.check(1)

    if saves:
        worker.fork("first=lambda: os.open('model', os.O_WRONLY | os.O_CREAT)")
    monitor.check(6)
    assert reported(handler, WorkersSaved) == ([] if saves else [WorkersSaved(out_of_time=True)])


def test_without_exit_statuses_a_worker_has_exited_when_its_process_has_gone(create, start_process):
    (monitor, _), pids = create(), {0: start_process().pid, 1: start_process().pid, 2: 0}
    monitor.begin(Round(), pids)
    end(pids[1])
    monitor.find_exits(1)
    assert [sampler.signs.has_exited for sampler in monitor.samplers.values()] == [False, True, False]


def test_without_proc_no_worker_seems_to_have_exited(create, start_process, monkeypatch):
    monitor, _ = create()
    monitor.begin(Round(), {0: start_process().pid})
    with monkeypatch.context() as other_system:
        other_system.setattr(processes, "read", lambda _: b"")
        other_system.setattr(sources, "missing", sources.missing.__wrapped__)
        monitor.find_exits(1)
    assert not monitor.samplers[0].signs.has_exited


def test_the_stacks_of_stalled_workers_are_logged_and_reported_once(create, start_process, tmp_path, caplog):
    (tmp_path / "train.py").write_text("import os\ndef step():\n    print(flush=True); float(os.read(0, 1))")
    (monitor, handler), worker = create(stall_timeout=10.0), start_process(rank=0)
    monitor.begin(Round(check_interval=1e9), {0: worker.pid, 1: start_process().pid})
    worker.tell("import train; worker.progress(1); worker.progress(2); train.step()")
    worker.process.stdout.readline()

    monitor.check(0)
    monitor.explain(0)
    assert not caplog.messages, "they have not stalled yet"

    monitor.check(now := monitor.samplers[0].signs.progress_called_at + 11)
    monitor.explain(now)
    monitor.explain(now)

    places = reported(handler, WorkersStalled)[-1].stall.places
    assert [(place.where, place.waits) for place in places] == [("step (train.py:3)", True), ("", False)]
    assert [caplog.text.count(text) for text in ("The stacks of rank 0", "Rank 1 gave no stack")] == [1, 1]


def test_hang_location_includes_the_line_in_the_dataloader_process(create, start_process, tmp_path):
    (tmp_path / "data.py").write_text("import signal\ndef fetch():\n    while True: signal.pause()")
    monitor, handler = create(hang_timeout=100.0)
    worker = start_process("env", "-u", VARIABLE, rank=0)  # so only the test writes samples
    monitor.begin(Round(check_interval=1e9), {0: worker.pid})

    worker.do("def _worker_loop(then): then()")
    worker.do("import data")
    for then in ("wait", "data.fetch"):
        await_state(worker.fork(f"lambda: _worker_loop({then})"), "S")
    find_samples().write(0, Sample(worker.pid, 200, 1.0, 1.0, {"0g": 7}, [], awaited=Awaited.LOADER))

    monitor.check(200)
    handler.news = News(restart=Restart.STALL)
    monitor.explain(200)

    (position,) = reported(handler, WorkersCounted)[-1].standstill.positions
    assert position.where.endswith("waiting for a DataLoader in fetch (data.py:3)")


def test_if_a_hung_worker_gives_no_stack_the_log_has_that_of_its_last_sample(create, start_process, caplog):
    (monitor, handler), worker = create(hang_timeout=100.0), start_process()
    monitor.begin(Round(check_interval=1e9), {0: worker.pid})
    stack = 'Thread 0x1 (most recent call first):\n  File "train.py", line 3 in step\n'
    find_samples().write(0, Sample(worker.pid, 200, 1.0, 1.0, {"0g": 7}, [], stack=stack))
    monitor.check(200)
    handler.news = News(restart=Restart.STALL)
    monitor.explain(200)
    assert stack.rstrip() in caplog.text


def test_shared_memory_failure_is_logged_and_workers_are_reported_as_silent(create, start_process, monkeypatch, caplog):
    monkeypatch.setattr(board, "share_memory", Mock(side_effect=OSError("no memory")))
    monitor, handler = create(stall_timeout=10.0)
    monitor.begin(Round(), {0: start_process().pid})
    monitor.check(11)
    assert reported(handler, WorkersStalled) == [WorkersStalled(None, silent=True)]
    assert "Cannot share memory" in caplog.text
