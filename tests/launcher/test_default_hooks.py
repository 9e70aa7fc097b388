"""The default hooks, in real Pythons. Each program runs with and without them, and must not show a difference."""

from __future__ import annotations

import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import venv
from pathlib import Path
from types import SimpleNamespace

import pytest

from rdzv_engine.machine.state.report import Evidence
from rdzv_launcher.launch.environment import entering_workers, site_variables
from rdzv_launcher.supervisor.error_files import read_error_file
from rdzv_launcher.supervisor.worker_failures import combine, describe_failure, find_readable_error_file

pytestmark = [pytest.mark.needs_torch, pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")]

ERROR_FILE = "errors/error.json"
HEAD = "import atexit, os, subprocess, sys\n"
RAISES = "raise KeyError('loss')"
KEY_ERROR = "rank 3 exited with status 1 (KeyError at train.py)"


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", str(tmp_path / ERROR_FILE))


def run(program: str, *command: str, has_hooks: bool = True) -> tuple[int, str, str]:
    shutil.rmtree("errors", ignore_errors=True)
    Path("errors").mkdir()
    Path("train.py").write_text(HEAD + program)
    done = subprocess.run(
        command or [sys.executable, "-u", "train.py"],
        env=os.environ | site_variables(is_watched=False, has_hooks=has_hooks),
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_CORE, (0, 0)),
        capture_output=True,
        text=True,
        timeout=100,
    )
    return done.returncode, done.stdout, done.stderr


def compare(program: str, *command: str) -> str:
    """Require the same output, status and evidence as without the hooks. Return the failure's text, without a line."""
    plain = run(program, *command, has_hooks=False)
    status = plain[0]
    before = describe_failure(3, status, ERROR_FILE)

    assert run(program, *command) == plain
    failure = describe_failure(3, status, ERROR_FILE)
    assert (failure.evidence, failure.symptom) == (before.evidence, before.symptom)
    return re.sub(r"\.py:\d+", ".py", failure.text) if status or failure != before else ""


LOOKS_AROUND = """
import signal, threading
print(sys.path, sorted(os.environ.items()), sys.modules.get("sitecustomize"), sys.exit)
print(threading.active_count(), signal.getsignal(signal.SIGTERM), os.listdir("/proc/self/fd"))
print(sys.excepthook is sys.__excepthook__)
print([line for line in open("/proc/self/status") if line.startswith("SigCgt")])  # a JVM needs SIGSEGV for itself
print(sorted(set(sys.modules) - {"rdzv_launcher", "rdzv_launcher.default_hooks"}))
"""


@pytest.mark.parametrize("path", [None, "", ":own", "own", "own:"])
def test_hooks_are_invisible_to_a_healthy_script(monkeypatch, path):
    Path("own").mkdir()
    Path("own/sitecustomize.py").write_text("print('my own')")
    monkeypatch.delenv("PYTHONPATH", raising=False)
    if path is not None:
        monkeypatch.setenv("PYTHONPATH", path)
    assert compare(LOOKS_AROUND) == ""


PROGRAMS = {
    "exception": (RAISES, KEY_ERROR),
    "clean-up": (f"try: {RAISES}\nfinally: print('cleaned')", KEY_ERROR),
    "own hook": (f"sys.excepthook = lambda *_: print('mine')\n{RAISES}", KEY_ERROR),
    "hook that exits": (
        f"old = sys.excepthook\nsys.excepthook = lambda *a: (old(*a), os._exit(1))\n{RAISES}",
        KEY_ERROR,
    ),
    "other folder": (f"os.chdir('/')\n{RAISES}", KEY_ERROR),
    "our module": (f"import rdzv_core.worker\n{RAISES}", KEY_ERROR),
    "no text": ("assert False", "rank 3 exited with status 1 (AssertionError at train.py)"),
    "interrupt": ("raise KeyboardInterrupt", "rank 3 was killed by SIGINT"),
    "pickled hook": ("import pickle; assert pickle.loads(pickle.dumps(sys.excepthook)) is sys.excepthook", ""),
    "exit after NaN": ("print('NaN'); sys.exit(1)", "rank 3 exited with status 1"),
    "caught": (f"try: {RAISES}\nexcept KeyError: sys.excepthook(*sys.exc_info())", ""),
    "console": ("import code; code.InteractiveInterpreter().runsource('1 / 0')", ""),
    "thread": ("import threading; threading.Thread(target=lambda: 1 / 0).start()", ""),
    "child": ("subprocess.run([sys.executable, '-c', '1 / 0'])", ""),
    "fork": (f"if not os.fork(): {RAISES}\nos.wait()", ""),
    "full disk": (
        f"import resource as r; r.setrlimit(r.RLIMIT_FSIZE, (0, 0))\n{RAISES}",
        "rank 3 exited with status 1",
    ),
    "fault of ours": (f"sys.modules['rdzv_launcher.worker.evidence'] = None\n{RAISES}", "rank 3 exited with status 1"),
}


@pytest.mark.parametrize(("program", "text"), PROGRAMS.values(), ids=PROGRAMS)
def test_only_the_exception_that_ends_the_worker_is_shown(program, text):
    assert compare(program) == text


def test_hooks_do_not_import_a_user_file_that_shadows_a_stdlib_module():
    Path("json.py").write_text("print('it runs')")
    assert compare(RAISES) == KEY_ERROR


def test_exception_group_is_located_by_its_inner_exception():
    run(f"try: {RAISES}\nexcept KeyError as e: error = e\nraise ExceptionGroup('', [error])")
    assert describe_failure(3, 1, ERROR_FILE).text.endswith("(ExceptionGroup at train.py:2)")


@pytest.mark.before_release
def test_torch_multiprocessing_failure_is_located_by_the_childs_exception():
    run(f"import torch.multiprocessing as mp\ndef main(_): {RAISES}\nmp.start_processes(main, start_method='fork')")
    assert describe_failure(3, 1, ERROR_FILE).text.endswith("(ProcessRaisedException in main at train.py:3)")


def test_exception_is_recorded_under_python_dash_m():
    assert compare(RAISES, sys.executable, "-m", "train") == KEY_ERROR


def test_an_isolated_python_and_its_children_record_nothing():
    program = f"subprocess.run([sys.executable, '-c', '1 / 0'])\n{RAISES}"
    assert compare(program, sys.executable, "-I", "train.py") == "rank 3 exited with status 1"


@pytest.mark.parametrize(("command", "has_hooks"), [(sys.executable, True), ("./python", False), ("python0", False)])
def test_hooks_leave_the_environment_of_a_wrapper_named_python_unchanged(command, has_hooks):
    Path("python").write_text('#!/bin/sh\nPYTHONPATH=${PYTHONPATH:-/project} exec python3 "$@"')
    Path("python").chmod(0o755)
    spec = SimpleNamespace(entrypoint=command, get_entrypoint_name=lambda: Path(command).name)

    before = dict(os.environ)
    with entering_workers(spec, is_watched=False, wants_hooks=True):
        assert (os.environ != before) == has_hooks


def test_a_python_without_our_package_runs_as_before():
    venv.create("other", symlinks=True)
    assert compare(LOOKS_AROUND + RAISES, "other/bin/python", "train.py") == "rank 3 exited with status 1"


@pytest.mark.before_release
def test_hooks_add_no_second_error_file_beside_torchs_record_decorator():
    program = (
        f"from torch.distributed.elastic.multiprocessing.errors import record\n@record\ndef main(): {RAISES}\nmain()"
    )
    assert compare(program) == KEY_ERROR.replace(" at", " in main at")
    assert os.listdir("errors") == ["error.json"]


@pytest.mark.parametrize("program", [RAISES, "import json; json.loads('')", "(("])
def test_exception_location_is_a_line_of_the_users_script(program):
    run(program)
    assert read_error_file(find_readable_error_file(ERROR_FILE)).place.endswith("/train.py:2")


def test_exception_of_a_still_running_worker_is_shown_but_not_used_for_blame():
    run(RAISES)
    failure = describe_failure(3, None, ERROR_FILE)
    assert (failure.evidence, failure.symptom, failure.shown) == (Evidence.LOST_PEER, "", Evidence.OWN_ERROR)


@pytest.mark.parametrize("order", [list, reversed])
def test_node_reports_the_aborted_worker_rather_than_its_disconnected_peer(order):
    run("raise RuntimeError('[gloo/transport/tcp/pair.cc:547] Connection closed by peer')")
    failure = combine(order([describe_failure(0, 1, ERROR_FILE), describe_failure(1, -signal.SIGABRT, "")]))
    assert (failure.text, failure.evidence) == ("rank 1 was killed by SIGABRT", Evidence.UNEXPLAINED)


LOADS = """
from torch.utils.data import DataLoader
list(DataLoader(["0007.jpg"], num_workers=1, multiprocessing_context="fork", collate_fn=lambda names: {}))
"""


@pytest.mark.before_release
@pytest.mark.slow
def test_dataloader_failure_shows_the_original_exception():
    run(LOADS.format("open(names[0])"))
    os.rename(ERROR_FILE + ".uncaught", ERROR_FILE)  # as with our module
    failure = describe_failure(3, 1, ERROR_FILE)
    assert failure.text.endswith("(FileNotFoundError: No such file or directory at train.py:4)")
    assert failure.symptom == "FileNotFoundError: No such file or directory at train.py:4"


@pytest.mark.before_release
def test_oom_killed_dataloader_is_shown_as_out_of_memory():
    run(LOADS.format("os.kill(os.getpid(), 9)"))
    failure = describe_failure(3, 1, ERROR_FILE, lacked_memory=True)
    assert (failure.evidence, failure.shown) == (Evidence.UNEXPLAINED, Evidence.OUT_OF_MEMORY)
    assert "killed by signal" in failure.text


def test_pythonfaulthandler_prints_the_stack_of_a_segfault(monkeypatch):
    monkeypatch.setenv("PYTHONFAULTHANDLER", "1")
    status, _, printed = run("import ctypes; ctypes.string_at(0)")
    assert status == -signal.SIGSEGV
    assert 'train.py", line 2' in printed
