"""A worker's error: other nodes get its name, and only this node's log quotes its message."""

from __future__ import annotations

import json
import logging
import os
import pickle
import random
import re
import stat
import string
import subprocess
import sys
import traceback
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from rdzv_engine.machine.faults import error_kinds
from rdzv_engine.machine.state.report import Evidence
from rdzv_launcher.log_line import LogLine, Reach
from rdzv_launcher.supervisor.stderr import Stderr
from rdzv_launcher.supervisor.torch_report import add_error
from rdzv_launcher.supervisor.worker_failures import describe_failure, quote_error
from rdzv_launcher.worker import evidence
from tests.jobs.launcher import TRAINERS, python_path

KEY = "0123abcd4567ef89"
PRIVATE = "patient_Meyer"
ECC = "CUDA error: uncorrectable ECC error encountered"
PLACE = r" in \w+ at \w+\.py:\d+"


@pytest.fixture
def record(tmp_path, monkeypatch):
    """Record an exception as a worker does. Return all that its launcher makes of that."""
    monkeypatch.setattr(sys, "excepthook", sys.__excepthook__)
    file = tmp_path / "error.json"

    def record(error: BaseException) -> SimpleNamespace:
        file.unlink(missing_ok=True)
        evidence._write_error(error, str(file))

        failure = describe_failure(3, 1, str(file))
        name = failure.text.removeprefix("rank 3 exited with status 1 (").removesuffix(")")
        torchs = SimpleNamespace(timestamp=0)
        add_error(torchs, str(file), is_cause=False)
        report = json.dumps(torchs.error_file_data)
        return SimpleNamespace(failure=failure, name=name, report=report, logged=read_quote(str(file)), file=file)

    return record


def read_quote(file: str, status: int = 1, stderr: str = os.devnull) -> str:
    return as_logged(quote_error(3, status, file, Stderr(3, stderr)))


def as_logged(line: LogLine) -> str:
    logger = Mock()
    line.log(logger, logging.ERROR)
    return logger.log.call_args.args[-1]


def raised(function, *arguments, **keywords) -> BaseException:
    with pytest.raises(Exception, match=r".") as seen:
        function(*arguments, **keywords)
    return seen.value


def throw(error: BaseException, cause: BaseException | None = None) -> None:
    raise error from cause


def chained(*errors: BaseException) -> BaseException:
    """Raise each error from the one before it, and return the last."""
    last = None
    for error in errors:
        with pytest.raises(type(error)):
            throw(error, last)
        last = error
    return last


def grouped(*errors: BaseException) -> BaseException:
    return chained(ExceptionGroup("tasks", [chained(error) for error in errors]))


def printed(error: BaseException) -> str:
    return "".join(traceback.format_exception(error))


# --- what leaves the node ------------------------------------------------------------------------------------

NCCL = "NCCL error in: NCCLUtils.cpp:94, unhandled system error (run with NCCL_DEBUG=INFO for details)"
MISMATCH = "Driver/library version mismatch"


@pytest.mark.parametrize(
    ("errors", "name"),
    [
        ([KeyError(PRIVATE)], "KeyError"),
        ([ValueError(f"no label\n{PRIVATE}: in line 2\n  {PRIVATE}")], "ValueError"),
        ([FileNotFoundError(2, PRIVATE, f"/data/{PRIVATE}")], "FileNotFoundError: No such file or directory"),
        ([OSError(12, PRIVATE)], "OSError: [Errno 12] Cannot allocate memory"),
        ([OSError(999, PRIVATE)], "OSError"),
        ([OSError(28, PRIVATE), RuntimeError(PRIVATE)], "RuntimeError: after 'No space left on device'"),
        ([RuntimeError(f"{PRIVATE}: {ECC} {PRIVATE}")], f"RuntimeError: {ECC}"),
        ([RuntimeError(ECC), ValueError(PRIVATE)], f"ValueError: {ECC}"),
        ([RuntimeError("layer.weight, " * 150_000 + ECC)], f"RuntimeError: {ECC}"),
        (
            [RuntimeError(f"{NCCL}\nLast error:\n{PRIVATE}: {MISMATCH}")],
            f"RuntimeError: unhandled system error, {MISMATCH}",
        ),
        ([RuntimeError(f"cuDNN {PRIVATE}")], "RuntimeError: (from CUDA or another library of the GPU)"),
        ([subprocess.CalledProcessError(1, ["login", PRIVATE])], "CalledProcessError"),
    ],
    ids=range(12),
)
def test_the_name_of_an_error_has_its_type_its_place_and_only_our_words(record, errors, name):
    seen = record(chained(*errors))

    assert re.fullmatch(re.escape(name) + PLACE, seen.name)
    assert PRIVATE not in repr(seen.failure) + seen.report


@pytest.mark.parametrize(
    "make",
    [
        lambda: grouped(KeyError(PRIVATE), OSError(PRIVATE)),
        lambda: chained(OSError(f"failed:\n{printed(chained(KeyError(PRIVATE)))}{PRIVATE}Error: 7")),
        lambda: raised(compile, f"login('{PRIVATE}'", f"{PRIVATE}.txt", "exec"),
        lambda: raised(exec, compile("1 / 0", f"{PRIVATE}.html", "exec")),
    ],
    ids=["group", "quoted traceback", "syntax error", "template"],
)
def test_neither_a_source_line_nor_a_data_file_leaves_the_node(record, make):
    seen = record(make())
    assert PRIVATE not in repr(seen.failure) + seen.report


def test_an_abort_is_named_by_our_phrases_and_quoted_in_the_log(tmp_path):
    (log := tmp_path / "stderr").write_text(f"  what():  {PRIVATE}: Watchdog caught collective operation timeout\n")
    missing = str(tmp_path / "error.json")

    failure = describe_failure(3, -6, missing, Stderr(3, str(log)))

    assert failure.text == "rank 3 was killed by SIGABRT (Watchdog caught collective operation timeout)"
    assert PRIVATE in read_quote(missing, -6, str(log))


@pytest.mark.parametrize(
    "line",
    [
        "RuntimeError: [../third_party/gloo/gloo/transport/tcp/pair.cc:534] Connection closed by peer [10.0.0.2]:7",
        "RuntimeError: CUDA error: uncorrectable NVLink error detected during the execution",
        "RuntimeError: cuDNN error: CUDNN_STATUS_EXECUTION_FAILED",
        "RuntimeError: cudaGetDeviceCount has failed",
        "ValueError: no label on cuda:0",
    ],
)
def test_the_leader_judges_a_symptom_as_it_would_judge_the_message(record, line):
    symptom = record(chained(RuntimeError(line.partition(": ")[2]))).failure.symptom
    for test in (error_kinds.is_gloo_transport_error, error_kinds.is_gpu_error, error_kinds.is_nvlink_fault):
        assert test(symptom) == test(line)


def test_a_symptom_ignores_the_message_and_has_a_place_only_for_an_unknown_error(record):
    def symptoms(*errors):
        return {record(error).failure.symptom for error in errors}

    assert len(symptoms(chained(KeyError("a")), chained(KeyError("b")))) == 1
    assert len(symptoms(chained(KeyError("a")), raised(lambda: {}["a"]))) == 2
    assert symptoms(chained(RuntimeError(ECC))) == {f"RuntimeError: {ECC}"}


def test_last_error_of_nccl_changes_no_symptom(record):
    failure = record(chained(RuntimeError(f"{NCCL}\nLast error:\n{MISMATCH}"))).failure
    assert (failure.evidence, failure.symptom) == (Evidence.LOST_PEER, "RuntimeError: unhandled system error")


def test_torchs_report_has_the_frames_and_names_the_file(record):
    seen = record(chained(KeyError(PRIVATE)))
    assert ", in throw" in seen.report
    assert f"The whole traceback is in {seen.file}" in seen.report


def test_only_the_owner_can_read_the_traceback(record):
    before = os.umask(0)
    try:
        file = record(KeyError(PRIVATE)).file
    finally:
        os.umask(before)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600


def test_a_log_line_shows_its_quote_only_to_a_logger():
    line = LogLine("Failed.", "It has", LogLine(PRIVATE, reach=Reach.LOG), "See the log.")

    assert as_logged(line) == f"Failed. It has {PRIVATE} See the log."
    assert f"{line}" == line.for_error_file() == pickle.loads(pickle.dumps(line)) == "Failed. It has See the log."
    assert PRIVATE not in repr(line)
    with pytest.raises(TypeError):
        json.dumps(line)


# --- this node's log -----------------------------------------------------------------------------------------


def test_the_log_has_place_message_oldest_cause_and_file(record):
    seen = record(chained(OSError("shard 7 is damaged"), ValueError("between"), KeyError(PRIVATE)))

    assert re.fullmatch(
        rf"Rank 3 raised its exception at .+\.py:\d+\. It says: KeyError: '{PRIVATE}'\. "
        rf"It came after: OSError: shard 7 is damaged\. The traceback is in {seen.file}\.",
        seen.logged,
    )


def test_the_log_does_not_repeat_a_cause_that_the_message_quotes(record):
    assert record(chained(OSError("refused"), ValueError("no model: refused"))).logged.count("refused") == 1


def test_the_log_shows_both_ends_of_a_long_message_and_no_frames(record):
    inner = printed(chained(KeyError("word " * 200 + PRIVATE)))
    logged = record(RuntimeError(f"Caught KeyError in a DataLoader.\nOriginal {inner}")).logged

    assert re.search(rf"It says: RuntimeError: Caught KeyError .* \.\.\. .*{PRIVATE}", logged)
    assert "raise error" not in logged


def own_hook(kind, error, trace):
    pass


def wrapped_as_by_torch(old_hook):
    def hook(*arguments):
        old_hook(*arguments)

    hook.__module__ = "torch.distributed.distributed_c10d"
    return hook


def wrapped_as_by_wandb(old_hook):
    def handle(self, *arguments):
        self.old_hook(*arguments)

    handle.__module__ = "wandb.sdk"
    hooks = type("Hooks", (), {"handle": handle})()
    hooks.old_hook = old_hook
    return hooks.handle


@pytest.mark.parametrize("wrap", [lambda hook: hook, wrapped_as_by_torch, wrapped_as_by_wandb])
@pytest.mark.parametrize(("hook", "is_quoted"), [(sys.__excepthook__, True), (own_hook, False)], ids=["usual", "own"])
def test_the_log_withholds_the_message_only_if_the_script_has_its_own_hook(record, monkeypatch, wrap, hook, is_quoted):
    monkeypatch.setattr(sys, "excepthook", wrap(hook))
    seen = record(chained(OSError(PRIVATE), KeyError(PRIVATE)))

    assert (PRIVATE in seen.logged) is is_quoted
    assert str(seen.file) in seen.logged


FAILED = "CalledProcessError: Command 'false ...' returned non-zero exit status 1."


@pytest.mark.parametrize(
    ("command", "options", "line"),
    [
        (["false", "login", KEY], {}, FAILED),
        (["/bin/false", "x" * 100_000, KEY], {}, "Command 'false ...'"),
        (f"false {KEY} {'x' * 100_000}", {"shell": True}, "Command 'false ...'"),
        (f"false {KEY}\nfalse", {"shell": True}, FAILED),
        ((Path("/bin/false"), "-u", f"me:{KEY}"), {}, "returned non-zero"),
        (["sh", "-c", "kill -9 $$", KEY], {}, "Command 'sh ...' died with <Signals.SIGKILL: 9>."),
        (["sh", "-c", "exec sleep 60", KEY], {"timeout": 0.01}, "Command 'sh ...' timed out after "),
    ],
    ids=range(7),
)
def test_the_log_keeps_only_the_program_of_a_failed_command(record, command, options, line):
    logged = record(raised(subprocess.run, command, check=True, **options)).logged
    assert line in logged
    assert KEY not in logged


@pytest.mark.parametrize(
    ("message", "line"),
    [
        ("Command 'train' needs a folder", "Command 'train' needs a folder"),
        ("\x1b[1;31mshard 7 is damaged\x1b[0m", "shard 7 is damaged"),
        (f"\x1b[1mpassword\x1b[0m=\x1b[38;5;9m{KEY}\x1b(B\x1b[m", "password=***"),
        ("a\x07b\n\tc", "a?b c"),
    ],
)
def test_the_log_gets_a_masked_line_without_control_characters(record, message, line):
    assert f"It says: OSError: {line}." in record(OSError(message)).logged


@pytest.mark.parametrize("seed", range(10))
def test_the_log_never_shows_eight_characters_of_a_secret_variable(record, monkeypatch, seed):
    lot = random.Random(seed)
    alphabets = [string.hexdigits, string.ascii_letters + string.digits + "+/=-_.:@"]
    words = ["cannot", "load", "https://hub.example/a?b=", "token:", "'", "\n", "\t", "(", "x" * 60, "y" * 3900]

    for _ in range(10):
        secret = "q" + "".join(lot.choices(lot.choice(alphabets), k=lot.choice([18, 38, 300, 5000]))) + "q"
        monkeypatch.setenv("HUB_TOKEN", secret)
        pieces = [secret, secret[: lot.randrange(len(secret))], secret[lot.randrange(len(secret)) :]]
        parts = [lot.choice([*pieces, *words]) for _ in range(lot.randint(1, 12))]

        shown = record(RuntimeError(lot.choice(["", " "]).join(parts))).logged
        assert not [start for start in range(len(shown) - 7) if shown[start : start + 8] in secret], shown


# --- wrapped errors ------------------------------------------------------------------------------------------

SAMPLE = "sample 7"
WRAPPED = {
    "torch": {
        "loader": SAMPLE,
        "spawn": SAMPLE,
        "pool": SAMPLE,
        "save": "File too large",
        "checkpoint_save": "No space left on device",
        "checkpoint_async": "NotADirectoryError",
        "checkpoint_load": "Missing key .*bias",
        "pipeline_forward": SAMPLE,
        "pipeline_backward": SAMPLE,
        "compiler": "no kernel",
        "remote_call": SAMPLE,
    },
    "trainers": {
        "lightning_fork": SAMPLE,
        "lightning_step": SAMPLE,
        "lightning_logger": "you tried to log low .*could not convert",
        "transformers_import": "Could not import .*modeling_gpt2 halted",
        "transformers_batch": "Unable to create tensor.*expected sequence",
    },
    "deepspeed": {"deepspeed_op": "DeepSpeedCPUAdam requires .*Ninja is required"},
}
"""What the log must say for each function of ``wrapped_errors.py``."""


@pytest.mark.needs_torch
@pytest.mark.before_release
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "library",
    [
        "torch",
        pytest.param(
            "trainers", marks=[pytest.mark.needs_trainers, pytest.mark.needs_programs, pytest.mark.before_release]
        ),
        pytest.param("deepspeed", marks=[pytest.mark.needs_deepspeed, pytest.mark.exhaustive]),
    ],
)
def test_a_real_library_does_not_hide_the_error_that_it_wraps(tmp_path, library):
    folders = os.pathsep.join(map(str, [TRAINERS, TRAINERS.with_name("programs"), TRAINERS.with_name("deepspeed")]))
    variables = {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "TP_SOCKET_IFNAME": "lo"}
    if library != "torch":
        variables["PYTHONPATH"] = python_path(folders)

    command = [sys.executable, Path(__file__).with_name("wrapped_errors.py"), *WRAPPED[library]]
    subprocess.run(command, cwd=tmp_path, env=os.environ | variables, check=True)

    lines = {name: read_quote(f"{tmp_path}/{name}.json") for name in WRAPPED[library]}
    wrong = {name: line for name, line in lines.items() if not re.search(WRAPPED[library][name], line)}
    assert not wrong
