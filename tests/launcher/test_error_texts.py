"""The one line of a worker's error: it has the cause, and no secret."""

from __future__ import annotations

import os
import random
import re
import string
import subprocess
import sys
import traceback
from pathlib import Path

import pytest

from rdzv_engine.machine.report import Evidence, WorkerFailure
from rdzv_launcher.supervisor.worker_failures import describe_failure
from rdzv_launcher.worker import evidence
from tests.jobs.launcher import TRAINERS, python_path

KEY = "0123abcd4567ef89"
ECC = "CUDA error: uncorrectable ECC error encountered"


@pytest.fixture
def describe(tmp_path):
    """Record an exception as a worker does, and describe it as its launcher does."""
    file = tmp_path / "error.json"

    def describe(error: BaseException) -> WorkerFailure:
        file.unlink(missing_ok=True)
        evidence._write_error(error, str(file))
        return describe_failure(3, 1, str(file))

    return describe


def quoted(failure: WorkerFailure) -> str:
    return failure.text.removeprefix("rank 3 exited with status 1 (").removesuffix(")")


def raised(function, *arguments, **keywords) -> BaseException:
    with pytest.raises(Exception, match=r".") as seen:
        function(*arguments, **keywords)
    return seen.value


# --- secrets -------------------------------------------------------------------------------------------------

FAILED = "CalledProcessError: Command 'false ...' returned non-zero exit status 1."


@pytest.mark.parametrize(
    ("command", "options", "line"),
    [
        (["false", "login", KEY], {}, FAILED),
        ((Path("/bin/false"), "-u", f"me:{KEY}"), {}, FAILED),
        ([b"false", KEY.encode()], {}, FAILED),
        (["false", "x" * 100_000, KEY], {}, FAILED),
        (f"A={KEY} B='1 {KEY}' false", {"shell": True}, FAILED),
        (f"\n  false {KEY} \\\n{KEY}\n", {"shell": True}, FAILED),
        (f"false {KEY}\nfalse", {"shell": True}, FAILED),
        (["sh", "-c", "kill -9 $$", KEY], {}, "CalledProcessError: Command 'sh ...' died with <Signals.SIGKILL: 9>."),
        (["sh", "-c", "exec sleep 60", KEY], {"timeout": 0.01}, "TimeoutExpired: Command 'sh ...' timed out after "),
        (f"wandb login {KEY}", {}, "FileNotFoundError: [Errno 2] No such file or directory: 'wandb ...'"),
        (["no-such-tool", KEY], {}, "FileNotFoundError: [Errno 2] No such file or directory: 'no-such-tool'"),
    ],
    ids=range(11),
)
def test_of_a_failed_command_the_program_and_its_end_are_kept(describe, command, options, line):
    failure = describe(raised(subprocess.run, command, check=True, **options))
    assert quoted(failure).startswith(line)
    assert failure.symptom == quoted(failure)


@pytest.mark.parametrize("form", ["no login: {error}", "no login: {error!r}", "{error!s:.55}", "{result}"])
def test_a_command_that_the_program_quotes_loses_its_arguments(describe, form):
    result = subprocess.run(["false", "print('a')", KEY], check=False)
    failure = describe(RuntimeError(form.format(result=result, error=raised(result.check_returncode))))
    assert "false ..." in failure.text
    assert KEY not in repr(failure)


def test_a_missing_folder_of_a_command_keeps_its_name(describe):
    failure = describe(raised(subprocess.run, ["true"], cwd="data/run=3/x"))
    assert quoted(failure).endswith("'data/run=3/x'")


def test_an_error_that_quotes_a_traceback_ends_with_its_exception(describe):
    remote = "".join(traceback.format_exception(raised(int, "x")))
    failure = describe(RuntimeError(f"The worker has failed:\n{remote}Its arguments: -k {KEY}"))
    assert quoted(failure).startswith("RuntimeError: The worker has failed: ValueError: invalid literal")
    assert KEY not in repr(failure)


def test_what_follows_a_quoted_command_stays(describe):
    result = subprocess.run(
        ["sh", "-c", "echo 'no room' >&2; exit 3", KEY], capture_output=True, text=True, check=False
    )
    line = r"OSError: CompletedProcess(args=sh ..., returncode=3, stdout='', stderr='no room\n')"
    assert quoted(describe(OSError(result))) == line


@pytest.mark.parametrize(
    "error",
    [ValueError("Command 'train' needs a folder"), FileNotFoundError(2, "No such file or directory", "my data/a b")],
)
def test_an_error_that_only_looks_like_that_of_a_command_stays(describe, error):
    assert quoted(describe(error)) == f"{type(error).__name__}: {error}"


@pytest.mark.parametrize(
    ("message", "line"),
    [
        ("\x1b[1;31mshard 7 is damaged\x1b[0m", "shard 7 is damaged"),
        (f"\x1b[1mpassword\x1b[0m=\x1b[38;5;9m{KEY}\x1b(B\x1b[m", "password=***"),
        (repr(f"\x1b[1mhf_{KEY * 2}\x1b[0m"), "'***'"),
        ("\x1b[31mErrors:\x1b[0m\n\tno bias", "Errors: no bias"),
    ],
)
def test_colours_are_removed_before_the_mask(describe, message, line):
    assert quoted(describe(OSError(message))) == f"OSError: {line}"


def coloured(text: str, lot: random.Random) -> str:
    codes = ["\x1b[1m", "\x1b[0m", "\x1b[38;2;255;0;0m", *[""] * lot.choice([1, 30])]
    return "".join(character + lot.choice(codes) for character in text)


@pytest.mark.parametrize("seed", range(10))
def test_no_eight_characters_of_a_secret_variable_are_stored(describe, monkeypatch, seed):
    lot = random.Random(seed)
    alphabets = [string.hexdigits, string.ascii_lowercase, string.ascii_letters + string.digits + "+/=-_.:@ '\"\\\n"]
    words = ["cannot", "load", "https://hub.example/a?b=", "token:", "'", "\n", "\t", ":\n", "(", "x" * 60, "y" * 3900]

    for _ in range(30):
        secret = "q" + "".join(lot.choices(lot.choice(alphabets), k=lot.choice([6, 18, 38, 300, 5000]))) + "q"
        monkeypatch.setenv("HUB_TOKEN", secret)
        pieces = [secret, secret[: lot.randrange(len(secret))], secret[lot.randrange(len(secret)) :]]
        parts = [lot.choice([*pieces, *words]) for _ in range(lot.randint(1, 12))]
        parts = [coloured(part, lot) if lot.random() < 0.3 else part for part in parts]
        kind = lot.choice([RuntimeError, KeyError])  # a KeyError has the repr() of its text

        failure = describe(kind(lot.choice(["", " "]).join(parts)))
        stored = f"{failure.text}\0{failure.symptom}"
        leaked = [stored[start : start + 8] for start in range(len(stored) - 7) if stored[start : start + 8] in secret]
        assert not leaked, stored


# --- long errors ---------------------------------------------------------------------------------------------


def test_a_phrase_at_the_end_of_megabytes_is_judged(describe):
    failure = describe(RuntimeError("layer.weight, " * 150_000 + ECC))
    assert failure.evidence is Evidence.GPU_FAULT
    assert len(quoted(failure)) == len(failure.symptom) == 200


# --- wrapped errors ------------------------------------------------------------------------------------------


def test_a_handler_of_the_program_decides_what_is_shown(describe):
    def log_in():
        try:
            int(KEY)
        except ValueError as error:
            raise RuntimeError("no login") from error

    assert quoted(describe(raised(log_in))) == "RuntimeError: no login"


def test_an_error_in_a_handler_of_a_library_is_shown_alone(describe):
    """The library has only tried something else first."""
    library = {}
    source = "def cached(function):\n    try: {}['key']\n    except KeyError: function()"
    exec(compile(source, "/lib/site-packages/cache.py", "exec"), library)
    assert quoted(describe(raised(library["cached"], lambda: 1 / 0))) == "ZeroDivisionError: division by zero"


@pytest.mark.needs_torch
@pytest.mark.slow
@pytest.mark.parametrize(
    ("errors", "line", "kind"),
    [
        ({5: OSError("full"), 12: OSError("gone")}, "rank 5 and 1 more failed with OSError: full", Evidence.OWN_ERROR),
        ({1: OSError(f"no upload\nbody: {KEY}")}, "rank 1 failed with OSError: no upload", Evidence.OWN_ERROR),
        (
            {1: raised(subprocess.run, f"no-such-tool {KEY}")},
            "rank 1 failed with FileNotFoundError: [Errno 2] No such file or directory: 'no-such-tool ...'",
            Evidence.OWN_ERROR,
        ),
        (
            {0: OSError("gone"), 2: OSError(12, "no memory")},
            "rank 2 and 1 more failed with OSError: [Errno 12] no memory",
            Evidence.OUT_OF_MEMORY,
        ),
    ],
)
def test_a_checkpoint_names_the_rank_whose_error_was_judged(describe, errors, line, kind):
    from torch.distributed.checkpoint.api import CheckpointException, _wrap_exception

    failure = describe(CheckpointException("write", {rank: _wrap_exception(error) for rank, error in errors.items()}))
    assert (quoted(failure), failure.evidence) == (f"CheckpointException: {line}", kind)


SAMPLE = "IndexError: sample 7"
WRAPPED = {
    "torch": {
        "loader": SAMPLE,
        "spawn": SAMPLE,
        "pool": SAMPLE,
        "save": "RuntimeError: .*unexpected pos .*; caused by OSError: .* File too large",
        "checkpoint_save": "CheckpointException: rank 0 failed with OSError: .* No space left on device",
        "checkpoint_async": "CheckpointException: rank 0 failed with NotADirectoryError: .*",
        "checkpoint_load": "CheckpointException: rank 0 failed with RuntimeError: Missing key .*bias.",
        "pipeline_forward": rf"RuntimeError: \[Stage 0\] failed to run forward; caused by {SAMPLE}",
        "pipeline_backward": f"RuntimeError: Failed to run stage backward; caused by {SAMPLE}",
        "compiler": "BackendCompilerFailed: backend='refuse' raised: ValueError: no kernel.*",
        "remote_call": r"RuntimeError: IndexError: On .*name=server\): IndexError\('sample 7'\)",
    },
    "trainers": {
        "lightning_fork": SAMPLE,
        "lightning_step": SAMPLE,
        "lightning_logger": "ValueError: you tried to log low .*; caused by ValueError: could not convert .*",
        "transformers_import": "ModuleNotFoundError: Could not import .*; caused by .*modeling_gpt2 halted.*",
        "transformers_batch": "ValueError: Unable to create tensor.*; caused by ValueError: expected sequence .*",
    },
    "deepspeed": {
        "deepspeed_op": "RuntimeError: DeepSpeedCPUAdam requires .*; caused by RuntimeError: Ninja is required.*",
    },
}
"""The line that each function of ``wrapped_errors.py`` must get."""


@pytest.mark.needs_torch
@pytest.mark.slow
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

    lines = {name: quoted(describe_failure(3, 1, f"{tmp_path}/{name}.json")) for name in WRAPPED[library]}
    wrong = {name: line for name, line in lines.items() if not re.fullmatch(WRAPPED[library][name], line)}
    assert not wrong
