"""What SIGTERM does to a worker that asks for notices. The tests of Slurm's examples preempt whole jobs."""

from __future__ import annotations

import mmap
import os
import signal
import subprocess
import sys
from contextlib import closing
from unittest.mock import Mock

import pytest

from rdzv_launcher.worker.board import Board, LauncherBoard, Sigterm
from tests.tiers import before_release

START = """
import ctypes, os, signal, sys, time
from rdzv_core import worker
from rdzv_launcher.worker import sigterm

sigterm.PATIENCE = 0.0
terminate = lambda: os.kill(os.getpid(), signal.SIGTERM)
"""
HANG = "lock = ctypes.create_string_buffer(64); [ctypes.CDLL(None).pthread_mutex_lock(lock) for _ in range(2)]"
"""As a collective does, it lets no handler of Python run."""


@pytest.fixture
def board():
    with closing(LauncherBoard("run", 1)) as board:
        board.sigterm = Sigterm.IS_NOTICE
        yield board


@pytest.fixture
def start():
    started = []

    def start(program):
        environment = os.environ | {"RANK": "0", "TORCHELASTIC_RUN_ID": "run"}
        command = [sys.executable, "-c", START + program]
        started.append(subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True))
        return started[-1]

    yield start
    for process in started:
        with process:
            process.kill()


def test_worker_survives_sigterm_until_its_launcher_stops_it(board, start):
    worker = start(f"worker.notice(); terminate(); terminate(); time.sleep(0.2); print('saved', flush=True); {HANG}")
    assert worker.stdout.readline() == "saved\n"
    board.sigterm = Sigterm.ENDS
    assert worker.wait(60) == -signal.SIGTERM


def test_a_worker_without_free_descriptors_survives_a_notice(board, start):
    exhaust = "import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))"
    worker = start(f"worker.notice(); {exhaust}; terminate(); time.sleep(0.2); print('saved', flush=True); {HANG}")
    assert worker.stdout.readline() == "saved\n"


def test_a_launcher_whose_files_are_hidden_lives_until_it_is_a_zombie(start, monkeypatch):
    launcher = start("print(flush=True); time.sleep(600)")
    launcher.stdout.readline()
    board = Board(mmap.mmap(-1, 4096), f"/proc/{launcher.pid}/fd/7:1:run")

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", Mock(side_effect=PermissionError))
        assert not board.is_abandoned()

        launcher.kill()
        os.waitid(os.P_PID, launcher.pid, os.WEXITED | os.WNOWAIT)  # leaves it uncollected
        assert board.is_abandoned()


HANDLER_WITH_A_MODEL = """
class Handler:
    def __call__(self, number, frame):
        pass

    def __repr__(self):
        print("the whole model")
        return "Handler"

worker.notice()
signal.signal(signal.SIGTERM, Handler())
print(worker.notice())
"""


def test_asking_for_a_notice_does_not_format_the_programs_handler(board, start):
    assert start(HANDLER_WITH_A_MODEL).stdout.readline() == "None\n"


def test_a_signal_for_the_worker_alone_ends_it(board, start):
    board.sigterm = Sigterm.MAY_BE_NOTICE
    assert start(f"worker.notice(); terminate(); {HANG}").wait(60) == -signal.SIGTERM


@pytest.mark.parametrize("order", ["{}; worker.notice()", "worker.notice(); {}"])
def test_programs_own_sigterm_handler_still_runs(board, start, order):
    program = order.format("signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))")
    assert start(f"{program}; terminate()").wait(60) == 7


def test_a_child_of_the_worker_can_be_terminated(board, start):
    worker = start("worker.notice(); os.fork() or terminate(); print(os.waitstatus_to_exitcode(os.wait()[1]))")
    assert worker.stdout.readline() == "-15\n"


@pytest.mark.parametrize(("meaning", "status"), [(Sigterm.IS_NOTICE, 0), (Sigterm.MAY_BE_NOTICE, 7)])
def test_a_trainers_handler_gets_only_a_signal_that_is_no_notice(board, start, meaning, status):
    board.sigterm = meaning
    program = "signal.signal(signal.SIGTERM, lambda *_: sys.exit(7)); sigterm.withhold_from_handler()"
    assert start(f"{program}; terminate()").wait(60) == status


@pytest.mark.slow
@pytest.mark.needs_torch
@pytest.mark.parametrize("method", [before_release("fork"), "forkserver"])
def test_dataloader_processes_survive_sigterm_and_do_not_block_the_exit(board, start, tmp_path, method):
    # A fork server gets the function by its name, so it must be in a module.
    (tmp_path / "asking.py").write_text("from rdzv_core import worker\ndef ask(_): worker.notice()")
    program = f"""
import multiprocessing
from torch.utils.data import DataLoader
sys.path.append({str(tmp_path)!r})
import asking
multiprocessing.set_start_method({method!r})
os.setsid()
os.dup2(1, 2)
signal.signal(signal.SIGTERM, lambda *_: None)
loaders = [
    DataLoader(range(10), num_workers=1, persistent_workers=True, worker_init_fn=first)
    for first in (None, asking.ask)
]
for batches in zip(*loaders):
    os.system(f"trap '' TERM; kill -TERM -{{os.getpid()}}")  # torch's handler tells its parent from a scheduler
"""

    worker = start(program)

    assert (worker.communicate(timeout=100)[0], worker.returncode) == ("", 0)


RETURNS_ITS_OWN_CLASS = """
import multiprocessing, sys

class Batch:
    pass

if __name__ == "__main__":
    with multiprocessing.get_context(sys.argv[1]).Pool(1) as pool:
        print(type(pool.apply_async(Batch).get(30)) is Batch)
"""


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_a_script_under_a_wrapper_gets_its_own_objects_from_a_child(board, start, tmp_path, method):
    script = tmp_path / "train.py"
    script.write_text(RETURNS_ITS_OWN_CLASS)

    wrapper = f"import runpy; sys.argv.append({method!r}); runpy.run_path({str(script)!r}, run_name='__main__')"
    assert start(f"worker.notice(); {wrapper}").communicate(timeout=60)[0] == "True\n"


WITH_A_FORK_SERVER = """
import multiprocessing
from multiprocessing import forkserver
os.setsid()
os.dup2(1, 2)
multiprocessing.set_start_method("forkserver")
worker.notice()
terminate_all = lambda: os.system(f"trap '' TERM; kill -TERM -{os.getpid()}")
"""
"""The server and its forks inherit the pipe of the output. So that pipe closes only when all of them have ended."""


@pytest.mark.before_release
@pytest.mark.needs_torch
@pytest.mark.parametrize(
    ("preloaded", "end", "status"),
    [
        pytest.param(["torch"], "", 0, id="the server has torch, as by default"),
        pytest.param([], "os.kill(os.getpid(), signal.SIGKILL)", -9, id="only the loader has it; the worker is killed"),
    ],
)
def test_forkserver_dataloader_survives_sigterm_and_ends_with_its_worker(board, start, preloaded, end, status):
    program = f"""
from torch.utils.data import DataLoader
multiprocessing.set_forkserver_preload({preloaded})
loader = DataLoader(range(20), num_workers=1, persistent_workers=True)
for batch in loader:
    terminate_all()
print("saved", flush=True)
{end}
"""

    worker = start(WITH_A_FORK_SERVER + program)
    output = worker.communicate(timeout=100)[0]

    assert (output.splitlines()[0], worker.returncode) == ("saved", status), output


def test_a_fork_server_serves_during_a_notice_and_its_other_forks_can_be_terminated_at_once(board, start):
    program = """
statuses = set()
for _ in range(30):
    process = multiprocessing.Process(target=time.sleep, args=(100,))
    process.start()
    process.terminate()
    process.join()
    statuses.add((process.exitcode, forkserver._forkserver._forkserver_pid))
    terminate_all()
print([status for status, _server in statuses])
"""

    assert start(WITH_A_FORK_SERVER + program).communicate(timeout=60)[0] == "[-15]\n"


def test_a_fork_server_ends_when_the_launcher_stops_the_workers(board, start):
    program = """
process = multiprocessing.Process(target=time.sleep, args=(100,))
process.start()
server = forkserver._forkserver._forkserver_pid
os.kill(server, signal.SIGTERM)
print("signalled", flush=True)
print(os.waitstatus_to_exitcode(os.waitpid(server, 0)[1]))
os.kill(process.pid, signal.SIGKILL)
"""

    worker = start(WITH_A_FORK_SERVER + program)
    assert worker.stdout.readline() == "signalled\n"

    board.sigterm = Sigterm.ENDS
    assert worker.stdout.readline() == "-15\n"
