"""What a real worker leaves for its launcher when it ends, and that its program notices nothing of that."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from rdzv_engine.for_launcher import Evidence
from rdzv_launcher.supervisor.error_files import read_error_file
from rdzv_launcher.supervisor.worker_failures import describe_failure
from rdzv_launcher.worker.board import RAISED, RECOUNTED, Slot
from rdzv_launcher.worker.notes import Note

IMPORT = "import rdzv_core.worker\n"
CAUGHT = "try: raise ValueError('no step')\nexcept ValueError as error: "


@pytest.fixture
def run(share, tmp_path):
    """Runs a program as a worker. Returns its status, and what it has said."""
    memory = share()

    def run(program: str) -> tuple[int, Slot, Note]:
        (tmp_path / "train.py").write_text(f"import os, signal, sys\n{program}")
        environment = os.environ | {"RANK": "0", "TORCHELASTIC_ERROR_FILE": "error.json"}
        status = subprocess.call([sys.executable, "train.py"], cwd=tmp_path, env=environment, timeout=60)
        slot, note = memory.slots(0)
        return status, Slot(*slot), Note(*note)

    return run


@pytest.fixture
def error_file(tmp_path) -> str:
    return str(tmp_path / "error.json")


def test_an_uncaught_exception_is_recorded(run, error_file, capfd):
    status, slot, _ = run(IMPORT + "raise ValueError('no step') from OSError('no disk')")
    chain = read_error_file(error_file).exceptions
    assert (chain[0].lines, chain[-1].lines) == (("ValueError: no step",), ("OSError: no disk",))
    assert (status, slot.pause) == (1, RAISED)
    assert "ValueError: no step" in capfd.readouterr().err


def test_exception_is_recorded_if_the_log_folder_is_missing(run, tmp_path):
    run(IMPORT + "os.environ['TORCHELASTIC_ERROR_FILE'] = 'logs/0/error.json'\nraise ValueError('no step')")
    assert read_error_file(str(tmp_path / "logs/0/error.json")).exceptions[0].lines == ("ValueError: no step",)


@pytest.mark.parametrize("program", [IMPORT + "{}", "{}\n" + IMPORT], ids=["after the import", "before it"])
def test_exception_is_recorded_if_the_program_has_its_own_excepthook(run, error_file, capfd, program):
    _, slot, _ = run(program.format("sys.excepthook = lambda *_: print('own hook')") + "\nraise ValueError('no step')")
    assert read_error_file(error_file).exceptions[0].lines == ("ValueError: no step",)
    assert (slot.pause, capfd.readouterr().out) == (RAISED, "own hook\n")


@pytest.mark.parametrize(
    ("program", "status", "is_recorded"),
    [
        pytest.param(CAUGHT + "sys.exit(1)", 1, True, id="as Hydra does"),
        pytest.param(CAUGHT + "sys.exit(0)", 0, False, id="an exit with 0"),
        pytest.param(CAUGHT + "pass\nsys.exit(1)", 1, False, id="an exit after the block"),
        pytest.param(
            "def test():\n  try: raise ValueError('no step')\n"
            "  except ValueError as error: sys.last_value, sys.last_traceback = error, error.__traceback__\ntest()",
            0,
            False,
            id="as pytest does",
        ),
        pytest.param(CAUGHT + "sys.excepthook(*sys.exc_info())", 0, True, id="it calls the hook and goes on"),
    ],
)
def test_a_caught_exception_never_counts_as_uncaught(run, error_file, program, status, is_recorded):
    found, slot, _ = run(IMPORT + program)
    assert (found, slot.pause) == (status, 0)
    assert ("(ValueError at " in describe_failure(0, status, error_file).text) == is_recorded


def test_an_exit_that_was_caught_leaves_no_error(run, error_file):
    program = "def parse():\n try: 1 / 0\n except Exception: sys.exit(2)\ntry: parse()\nexcept SystemExit: pass"
    assert run(IMPORT + program)[0] == 0
    assert not os.path.exists(error_file)


@pytest.mark.parametrize(("cause", "evidence"), [("pass", Evidence.HIDDEN), ("raise", Evidence.OUT_OF_MEMORY)])
def test_an_exception_that_only_asks_for_the_exit_is_not_the_cause(run, error_file, cause, evidence):
    program = f"""
class Exit(RuntimeError): exit_code = 1
try:
    try: raise MemoryError
    except MemoryError: {cause.replace("raise", "raise Exit")}
    raise Exit
except Exit: sys.exit(1)"""
    assert describe_failure(0, run(IMPORT + program)[0], error_file, records_exceptions=True).evidence is evidence


def test_an_exit_that_hides_its_exception_blames_nobody(run, error_file):
    status, slot, _ = run(IMPORT + CAUGHT + "raise SystemExit(1)")
    assert describe_failure(0, status, error_file, records_exceptions=bool(slot.pid)).evidence is Evidence.HIDDEN


def test_the_exception_of_a_fork_does_not_end_the_worker(run):
    status, slot, _ = run(IMPORT + "if not os.fork(): raise ValueError('no step')\nos.wait()")
    assert (status, slot.pause) == (0, 0)


@pytest.mark.parametrize("content", [b"", b"[]", b"\xff", b'{"message": "text"}', b'{"message": {"message": ""}}'])
def test_malformed_error_file_gives_no_exceptions(tmp_path, content):
    (tmp_path / "error.json").write_bytes(content)
    assert not read_error_file(str(tmp_path / "error.json")).exceptions


HANDLE = "signal.signal(signal.SIGTERM, lambda *_: print('handled', flush=True))\n"
TERMINATE = "signal.raise_signal(signal.SIGTERM)\n"


@pytest.mark.parametrize(
    ("program", "is_recorded"),
    [
        pytest.param(HANDLE + IMPORT + TERMINATE, True, id="set before the import"),
        pytest.param(IMPORT + HANDLE + TERMINATE, True, id="set after it"),
        pytest.param(IMPORT + HANDLE + f"if os.fork(): os.wait()\nelse: {TERMINATE}", False, id="in a fork"),
        pytest.param((IMPORT + HANDLE + TERMINATE).replace("SIGTERM", "SIGUSR1"), False, id="another signal"),
    ],
)
def test_sigterm_is_recorded_before_the_handler_of_the_program_runs(run, capfd, program, is_recorded):
    status, _, note = run(program)
    assert (status, note.got_sigterm, capfd.readouterr().out) == (0, is_recorded, "handled\n")


def test_sigterm_wrapper_is_invisible_to_the_program_and_keeps_the_default_action(run):
    status, _, _ = run(f"""signal.signal(signal.SIGTERM, print)
{IMPORT}
assert signal.getsignal(signal.SIGTERM) is print
assert signal.signal(signal.SIGTERM, repr) is print
assert signal.getsignal(signal.SIGTERM) is repr
assert signal.signal(signal.SIGTERM, signal.SIG_DFL) is repr
assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
{TERMINATE}""")
    assert status == -15


@pytest.mark.parametrize("before", ["", "vars(os).pop('memfd_create', None)"], ids=["usual", "without memfd"])
def test_the_program_can_set_tmpdir_after_the_import(run, tmp_path, capfd, before):
    _, slot, _ = run(
        f"{before}\n{IMPORT}import tempfile; os.environ['TMPDIR'] = os.getcwd(); print(tempfile.gettempdir())"
    )
    assert slot.pid
    assert capfd.readouterr().out == f"{tmp_path}\n"


@pytest.mark.parametrize(("steps", "first"), [([0, 1], 0), ([5, 5, 6], 5), ([5, 6, 0, 7], RECOUNTED)])
def test_progress_records_the_first_step_or_a_counter_reset(run, steps, first):
    assert run(f"from rdzv_core import worker\nfor step in {steps}: worker.progress(step)")[1].first == first
