"""The real guard, below a stand-in for the launcher. ``tests/jobs/supervisor/test_guard.py`` has real jobs."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from rdzv_testing.suite import eventually

from rdzv_launcher.guard import handle
from rdzv_launcher.guard.handle import Guard
from rdzv_launcher.guard.program import INTERVAL, LOOKS_TO_PAUSE, _is_alive
from rdzv_launcher.proc import processes
from tests.launcher.scripted import await_end, await_state, end
from tests.tiers import before_release

HEAD = """
import os, subprocess, time
def wait_for(name):
    while not os.path.exists(name): time.sleep(0.02)
def say(name, number):
    open(name + '.new', 'w').write(str(number)); os.rename(name + '.new', name)
"""
WAITS = "say('ready', os.getpid()); wait_for('never')"
PTRACE_ATTACH = 16


class Scene:
    """A launcher with one worker and its guard."""

    def __init__(self, launcher, folder: Path, program: str, wrapper: tuple[str, ...] = ()) -> None:
        self.launcher = launcher
        self.folder = folder
        command = [*wrapper, sys.executable, "-S", "-c", HEAD + program]
        launcher.do(f"import subprocess; worker = subprocess.Popen({command}, stdin=-3, start_new_session=True)")
        self.first = launcher.own(launcher.get("worker.pid"))
        self.program = self.read("ready")

        launcher.do(f"sys.path.append({handle._PACKAGES!r}); from rdzv_launcher.guard.handle import Guard")
        launcher.do("guard = Guard(); guard.start([worker.pid])")
        self.guard = launcher.own(launcher.get("guard._process.pid"))

    def read(self, name: str) -> int:
        """Wait until the worker has said a process id."""
        eventually(name, (self.folder / name).exists)
        return self.launcher.own(int((self.folder / name).read_text()))

    def let_guard_look(self, times: int) -> None:
        """Wait until the guard's program has begun, and has then slept so often. It sleeps after each look."""

        def ignores_sigterm() -> bool:
            mask = re.search(rb"SigIgn:\s*(\w+)", processes.read(f"{self.guard}/status"))[1]
            return bool(int(mask, 16) & 1 << (signal.SIGTERM - 1))

        eventually("the guard's program", ignores_sigterm, within=60)
        enough = processes.count_waits(self.guard) + times
        eventually(
            "the guard's looks", lambda: processes.count_waits(self.guard) > enough, within=60 + times * INTERVAL
        )


@pytest.fixture
def begin(start_process, tmp_path):
    return lambda program=WAITS, wrapper=(): Scene(start_process(), tmp_path, program, wrapper)


def test_the_workers_and_their_children_end_with_the_launcher_and_shared_memory_is_freed(begin):
    segment = Path(f"/dev/shm/rdzv-guard-{os.getpid()}")
    scene = begin(f"""
from multiprocessing.shared_memory import SharedMemory
kept = SharedMemory({segment.name!r}, create=True, size=4096)
say('child', subprocess.Popen(['sleep', '600']).pid)
say('daemon', subprocess.Popen(['sleep', '600'], start_new_session=True).pid)
{WAITS}""")
    others = scene.read("child"), scene.read("daemon")
    assert segment.exists()

    scene.launcher.process.kill()
    await_end(scene.program, *others, scene.guard)
    eventually("the segment is deleted", lambda: not segment.exists())


@pytest.mark.slow
def test_a_program_ends_with_the_launcher_after_its_wrapper_has_been_killed(begin):
    scene = begin(wrapper=("sh", "-c", '"$@"; exit $?', "sh"))
    scene.let_guard_look(1)

    os.kill(scene.first, signal.SIGKILL)
    scene.launcher.process.kill()
    await_end(scene.program, scene.guard)


SAVES = """
import threading
def save():
    with open('checkpoint', 'wb', 0) as file:
        say('ready', os.getpid())
        for _ in range(50):
            file.write(bytes(2**20)); time.sleep(0.15)
"""


@pytest.mark.slow
@pytest.mark.parametrize("how", ["save()", "threading.Thread(target=save).start()"], ids=["main", "background"])
@pytest.mark.parametrize("number", [signal.SIGKILL, before_release(signal.SIGSTOP)], ids=["killed", "suspended"])
def test_a_running_save_finishes_before_the_worker_is_stopped(begin, tmp_path, how, number):
    scene = begin(f"{SAVES}\n{how}\nwait_for('never')")
    scene.launcher.process.send_signal(number)

    def is_stopped() -> bool:
        return not processes.is_alive(scene.program) or processes.odd_state(scene.program) == processes.STOPPED

    eventually("the worker's stop", is_stopped, within=60)
    assert (tmp_path / "checkpoint").stat().st_size == 50 * 2**20


@pytest.mark.slow
def test_a_save_that_is_between_two_files_at_the_kill_finishes(begin, tmp_path):
    scene = begin("""
say('ready', os.getpid()); wait_for('save')
open('model', 'wb').write(bytes(2**20)); say('saved', os.getpid())
wait_for('killed'); time.sleep(4)
open('optimizer', 'wb').write(bytes(2**20))
wait_for('never')""")
    scene.let_guard_look(1)
    (tmp_path / "save").touch()
    scene.read("saved")

    scene.launcher.process.kill()
    (tmp_path / "killed").touch()

    eventually("the worker's end", lambda: not processes.is_alive(scene.program), within=60)
    assert (tmp_path / "optimizer").stat().st_size == 2**20


@pytest.mark.slow
def test_a_worker_that_saves_after_each_step_ends_between_two_saves(begin, tmp_path):
    scene = begin("""
say('ready', os.getpid())
while True:
    with open('checkpoint', 'wb', 0) as file:
        file.write(bytes(2**19)); file.write(bytes(2**19))
    time.sleep(0.1)""")
    scene.launcher.process.kill()

    eventually("the worker's end", lambda: not processes.is_alive(scene.program), within=60)
    assert (tmp_path / "checkpoint").stat().st_size == 2**20


@pytest.mark.slow
def test_the_workers_pause_and_continue_with_the_launcher_and_end_if_it_is_killed_meanwhile(begin):
    scene = begin()

    scene.launcher.process.send_signal(signal.SIGSTOP)
    await_state(scene.program, "T")

    scene.launcher.process.send_signal(signal.SIGCONT)
    await_state(scene.program, "S")

    scene.launcher.process.send_signal(signal.SIGSTOP)
    await_state(scene.program, "T")
    scene.launcher.process.kill()
    await_end(scene.program, scene.guard)


@pytest.mark.slow
def test_a_debugger_on_the_launcher_pauses_nothing(begin, start_process):
    scene = begin()
    scene.launcher.do("import ctypes; ctypes.CDLL(None).prctl(0x59616D61, ctypes.c_long(-1), 0, 0, 0)")  # for Yama
    debugger = start_process()
    debugger.do("import ctypes")
    if debugger.get(f"ctypes.CDLL(None).ptrace({PTRACE_ATTACH}, {scene.launcher.pid}, 0, 0)") != 0:
        pytest.skip("this system allows no debugger")
    await_state(scene.launcher.pid, "t")

    scene.let_guard_look(2 * LOOKS_TO_PAUSE + 4)
    assert not processes.odd_state(scene.program)


@pytest.mark.parametrize("does_worker_run", [False, True])
def test_a_dismissed_guard_is_gone_or_ends_with_its_worker(start_process, does_worker_run):
    worker = start_process()
    guard = Guard()
    guard.start([worker.pid])
    pid = guard._process.pid
    if not does_worker_run:
        end(worker.pid)

    guard.dismiss()
    assert processes.exists(pid) is does_worker_run

    worker.process.kill()
    await_end(pid)
    guard.dismiss()
    assert not processes.exists(pid)


@pytest.fixture
def behind_wrapper(start_process, tmp_path) -> Scene:
    """``sys.executable`` of the launcher is a script that stays between the launcher and the guard."""
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\n"{sys.executable}" "$@"\nexit $?\n')
    python.chmod(0o755)
    launcher = start_process()
    launcher.do(f"sys.executable = {str(python)!r}")

    scene = Scene(launcher, tmp_path, WAITS)
    wrapper = scene.guard
    eventually("the wrapper's Python", lambda: list(processes.find_children()(wrapper)))
    [scene.guard] = map(launcher.own, processes.find_children()(wrapper))
    return scene


@pytest.mark.before_release
@pytest.mark.parametrize("does_wrapper_end", [False, True])
def test_a_guard_behind_a_wrapper_pauses_and_ends_the_workers_with_the_launcher(behind_wrapper, does_wrapper_end):
    scene = behind_wrapper
    if does_wrapper_end:  # a scheduler's warning goes to all processes, and ends a shell
        os.kill(processes.stat(scene.guard).parent, signal.SIGUSR1)

    scene.let_guard_look(2)
    scene.launcher.process.send_signal(signal.SIGSTOP)
    await_state(scene.program, "T")  # only a guard that still follows the launcher pauses the workers
    scene.launcher.process.send_signal(signal.SIGCONT)
    await_state(scene.program, "S")

    scene.launcher.process.kill()
    await_end(scene.program, scene.guard)


def test_a_dismissed_guard_ends_with_its_wrapper(behind_wrapper):
    scene = behind_wrapper
    os.kill(scene.guard, signal.SIGSTOP)  # so that it cannot end by itself

    scene.launcher.do("worker.kill(); worker.wait(); guard.dismiss()")
    await_end(scene.guard)


@pytest.mark.parametrize(
    ("changes", "exists", "is_alive"),
    [
        pytest.param({}, True, True, id="it runs"),
        pytest.param(None, True, True, id="it cannot be read"),
        pytest.param(None, False, False, id="it has gone"),
        pytest.param({"state": "Z", "threads": 1}, True, False, id="nobody has collected it"),
        pytest.param({"start_ticks": 2**62}, True, False, id="a later process has its id"),
    ],
)
def test_a_launcher_that_is_not_the_parent_counts_as_dead_only_with_evidence(monkeypatch, changes, exists, is_alive):
    launcher = 2**30
    own = processes.stat(os.getpid())
    found = None if changes is None else own._replace(**changes)
    monkeypatch.setattr(processes, "stat", lambda pid: found if pid == launcher else own)
    monkeypatch.setattr(processes, "exists", lambda _: exists)

    assert _is_alive(launcher) is is_alive


def test_an_id_that_is_no_process_below_the_launcher_gets_no_guard(monkeypatch):
    started = []
    monkeypatch.setattr(subprocess, "Popen", lambda command, **_: started.append(command))
    Guard().start([0, 1, os.getpid(), os.getppid()])
    assert not started


@pytest.mark.parametrize(("python", "problem"), [("/no/python", "cannot start"), ("/bin/false", "has failed")])
def test_a_guard_that_cannot_run_is_logged_once(start_process, monkeypatch, caplog, python, problem):
    worker = start_process()
    monkeypatch.setattr(sys, "executable", python)
    guard = Guard()

    for _ in range(2):
        guard.start([worker.pid])
        eventually("the guard's end", lambda: guard.check() or guard._process is None)

    assert caplog.text.count(f"The guard of the workers {problem}") == 1
    assert processes.is_alive(worker.pid)
