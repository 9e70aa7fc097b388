"""The error file that torchrun leaves when it exits with a status of ours."""

from __future__ import annotations

import importlib.util
import json
import signal
import sys
from functools import partial

import pytest

from rdzv_core import errors
from tests.launcher.parts import called_from

if importlib.util.find_spec("torch") is not None:
    from rdzv_launcher.log_line import LogLine
    from rdzv_launcher.private_torch.exits import create_exit, record_exit
    from rdzv_launcher.private_torch.torch_errors import create_final_exception, torch_errors
    from rdzv_launcher.supervisor.preemption import create_sigterm_exception

pytestmark = pytest.mark.needs_torch

in_torchrun = partial(called_from, "torch.distributed.run")


@pytest.fixture
def error_file(tmp_path, monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", str(tmp_path / "error.json"))
    return tmp_path / "error.json"


def read(error_file) -> tuple[int, str]:
    """Return the status and the reason, from the keys that TorchX reads."""
    message = json.loads(error_file.read_text())["message"]
    assert message["extraInfo"]["py_callstack"] == message["message"]
    assert int(message["extraInfo"]["timestamp"]) > 0
    return message["errorCode"], message["message"]


@pytest.mark.parametrize(
    ("create", "expected"),
    [
        (
            lambda: create_final_exception(70, errors.RendezvousClosedError("Closed."), LogLine("Failed: a bug.")),
            (70, "Failed: a bug."),
        ),
        (lambda: create_final_exception(71, errors.RendezvousClosedError("Closed.")), (71, "Closed.")),
        (lambda: create_final_exception(75, errors.RendezvousConnectionError("No answer.")), (75, "No answer.")),
        (lambda: create_sigterm_exception(), (128 + signal.SIGTERM, "The launcher has received SIGTERM.")),
    ],
    ids=["70", "71", "75", "143"],
)
def test_error_file_has_the_status_and_the_reason(error_file, create, expected):
    ending = in_torchrun(create)
    assert not error_file.exists()

    for _ in range(2):  # a program may call shutdown() twice
        in_torchrun(partial(record_exit, ending))

    assert read(error_file) == expected


def test_error_file_is_written_if_no_shutdown_follows(error_file):
    def create_handler() -> None:
        with torch_errors():
            raise errors.RendezvousVetoError("The GPU is missing.")

    with pytest.raises(SystemExit):
        in_torchrun(create_handler)

    assert read(error_file) == (69, "The GPU is missing.")


def test_no_error_file_is_written_for_a_spare(error_file):
    spare = errors.RendezvousGracefulExitError("This node was a spare.")
    in_torchrun(lambda: record_exit(create_final_exception(0, spare)))
    assert not error_file.exists()


def test_no_error_file_is_written_in_a_program_other_than_torchrun(error_file):
    record_exit(create_exit(143, "The launcher has received SIGTERM."))
    assert not error_file.exists()


def test_no_error_file_is_written_for_an_exit_that_is_not_ours(error_file):
    def run_plugin() -> None:
        with torch_errors():
            sys.exit(3)

    with pytest.raises(SystemExit):
        in_torchrun(run_plugin)

    assert not error_file.exists()


def test_error_file_that_cannot_be_written_is_a_warning(error_file, caplog):
    error_file.mkdir()
    in_torchrun(lambda: record_exit(create_exit(70, "Failed.")))
    assert "Could not write the file that TORCHELASTIC_ERROR_FILE names" in caplog.text
