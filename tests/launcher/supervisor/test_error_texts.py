"""The one line of a worker's error, and torch's report of it: both show the cause, and no secret."""

from __future__ import annotations

import builtins
import os
import random
import re
import string
import subprocess
import sys
import traceback
from pathlib import Path
from textwrap import indent
from types import SimpleNamespace
from zipfile import BadZipFile

import pytest

from rdzv_core import masking
from rdzv_engine.machine.state.report import Evidence, WorkerFailure
from rdzv_launcher.supervisor.torch_report import LONGEST_TRACEBACK, add_masked_error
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


@pytest.fixture
def report(tmp_path):
    """Record an exception as a worker does, and return the message and the traceback of torch's report."""
    file = tmp_path / "display.json"

    def report(error: BaseException) -> SimpleNamespace:
        file.unlink(missing_ok=True)
        evidence._write_error(error, str(file))
        failure = SimpleNamespace(timestamp=0)
        add_masked_error(failure, str(file), is_cause=False)

        shown = failure.message["extraInfo"]["py_callstack"].removesuffix(f"\nAll of it is in {file}")
        return SimpleNamespace(message=failure.message["message"], traceback=shown)

    return report


def quoted(failure: WorkerFailure) -> str:
    return failure.text.removeprefix("rank 3 exited with status 1 (").removesuffix(")")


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
    """Python 3.10 has no groups, so it gets a chain."""
    if sys.version_info < (3, 11):
        return chained(*errors)
    return chained(builtins.ExceptionGroup("tasks", [chained(error) for error in errors]))


def printed(error: BaseException) -> str:
    return "".join(traceback.format_exception(error))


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
        (f'false {KEY} "\n+---+\n| 1 |"', {"shell": True}, FAILED),
        (["sh", "-c", "kill -9 $$", KEY], {}, "CalledProcessError: Command 'sh ...' died with <Signals.SIGKILL: 9>."),
        (["sh", "-c", "exec sleep 60", KEY], {"timeout": 0.01}, "TimeoutExpired: Command 'sh ...' timed out after "),
        (f"wandb login {KEY}", {}, "FileNotFoundError: [Errno 2] No such file or directory: 'wandb ...'"),
        (["no-such-tool", KEY], {}, "FileNotFoundError: [Errno 2] No such file or directory: 'no-such-tool'"),
    ],
    ids=range(12),
)
def test_failed_command_keeps_only_its_program_and_exit_status(describe, report, command, options, line):
    error = raised(subprocess.run, command, check=True, **options)

    failure = describe(error)
    shown = report(grouped(error, OSError("later"))).traceback

    assert line in shown
    assert KEY not in shown
    assert quoted(failure).startswith(line)
    assert failure.symptom == quoted(failure)


@pytest.mark.parametrize("form", ["no login: {error}", "no login: {error!r}", "{error!s:.55}", "{result}"])
def test_a_command_that_the_program_quotes_loses_its_arguments(describe, form):
    result = subprocess.run(["false", "print('a')", KEY], check=False)
    failure = describe(RuntimeError(form.format(result=result, error=raised(result.check_returncode))))
    assert "false ..." in failure.text
    assert KEY not in repr(failure)


@pytest.mark.parametrize("escape", [repr, lambda text: repr(repr(text))], ids=["once", "twice"])
@pytest.mark.parametrize(
    ("command", "shell", "kept"),
    [
        (["false", '"a"', KEY], False, "exit status 1."),
        (f'false "a" {KEY}', True, "exit status 1."),
        (f'false "a" {KEY}', False, "No such file"),
    ],
    ids=["list", "shell", "not started"],
)
def test_command_with_escaped_quotes_loses_its_arguments(describe, report, escape, command, shell, kept):
    cause = raised(subprocess.run, command, shell=shell, check=True)
    error = chained(cause, OSError(escape(str(cause))))

    line = describe(error).text
    shown = report(error).traceback

    assert "false ..." in line
    assert kept in line
    assert KEY not in line + shown


def test_line_keeps_the_path_of_a_missing_working_directory(describe):
    failure = describe(raised(subprocess.run, ["true"], cwd="data/run=3/x"))
    assert quoted(failure).endswith("'data/run=3/x'")


def test_line_shows_only_the_exception_of_a_quoted_traceback(describe):
    remote = "".join(traceback.format_exception(raised(int, "x")))
    failure = describe(RuntimeError(f"The worker has failed:\n{remote}Its arguments: -k {KEY}"))
    assert quoted(failure).startswith("RuntimeError: The worker has failed: ValueError: invalid literal")
    assert KEY not in repr(failure)


@pytest.mark.parametrize("margin", ["", "    ", "[rank0]: "])
@pytest.mark.parametrize(
    ("cause", "line"), [(BadZipFile("no zip"), "zipfile.BadZipFile: no zip"), (AssertionError(), "AssertionError")]
)
def test_line_finds_a_quoted_exception_of_any_name(describe, margin, cause, line):
    remote = indent(printed(chained(KeyError("earlier"), cause)), margin)
    assert quoted(describe(OSError(f"failed:\n{remote}"))) == f"OSError: failed: {line}"


def test_line_omits_the_frames_of_a_traceback_quoted_in_the_first_line(describe):
    failure = describe(OSError(printed(chained(KeyError(7)))))
    assert quoted(failure) == "OSError: Traceback (most recent call last): KeyError: 7"


@pytest.mark.parametrize("other", ["loading shard 3 of 9", "WARNING: slow"])
def test_line_finds_a_quoted_exception_after_other_output(describe, other):
    output = printed(chained(KeyError(7))).replace("KeyError: 7", f"{other}\nKeyError: 7")
    assert quoted(describe(OSError(f"failed:\n{output}"))) == "OSError: failed: KeyError: 7"


def test_line_omits_what_follows_a_truncated_traceback(describe):
    frames = printed(chained(KeyError(7))).removesuffix("KeyError: 7\n")
    assert quoted(describe(OSError(f"failed:\n{frames}Its arguments: -k {KEY}"))) == "OSError: failed"


def test_line_and_symptom_keep_the_cause_after_the_repr_of_a_command(describe):
    failure = describe(OSError(f"{subprocess.CalledProcessError(1, ['cp', KEY])!r}: no space (2)"))
    assert quoted(failure) == failure.symptom == "OSError: CalledProcessError(1, cp ...): no space (2)"


def test_line_keeps_status_and_stderr_of_a_quoted_command(describe):
    result = subprocess.run(
        ["sh", "-c", "echo 'no room' >&2; exit 3", KEY], capture_output=True, text=True, check=False
    )
    line = r"OSError: CompletedProcess(args=sh ..., returncode=3, stdout='', stderr='no room\n')"
    assert quoted(describe(OSError(result))) == line


@pytest.mark.parametrize(
    "error",
    [ValueError("Command 'train' needs a folder"), FileNotFoundError(2, "No such file or directory", "my data/a b")],
)
def test_error_that_resembles_a_failed_command_is_not_masked(describe, error):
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
def test_line_and_report_never_show_eight_characters_of_a_secret_variable(describe, report, monkeypatch, seed):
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

        error = kind(lot.choice(["", " "]).join(parts))

        failure = describe(error)
        reported = report(lot.choice([chained, grouped])(*lot.sample([error, OSError("other")], 2)))

        shown = "\0".join([failure.text, failure.symptom, reported.message, reported.traceback])
        leaked = [shown[start : start + 8] for start in range(len(shown) - 7) if shown[start : start + 8] in secret]
        assert not leaked, shown


# --- torch's report ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "combine",
    [
        chained,
        grouped,
        lambda *errors: grouped(grouped(*errors)),
        lambda *errors: OSError("failed:\n" + indent(printed(chained(*errors)), "[rank0]: ")),
    ],
    ids=["chain", "group", "nested group", "quoted"],
)
def test_report_keeps_all_messages_and_frames_but_no_source(report, combine):
    invalid = ValueError("1 validation error\nlr\n  Input should be a number\n    See the manual")
    syntax = raised(compile, f"login('{KEY}'", "config.py", "exec")

    shown = report(combine(FileNotFoundError("shard-7.bin"), invalid, syntax)).traceback

    for text in ["shard-7.bin", *str(invalid).splitlines(), "SyntaxError: ", 'config.py", line 1', ", in throw"]:
        assert text in shown
    assert "raise error" not in shown
    assert KEY not in shown


@pytest.mark.parametrize("combine", [chained, grouped])
@pytest.mark.parametrize(
    "message",
    [
        f"Command '['login', '{KEY}",
        rf"Command \'[\'login\', \'{KEY}",
        "Command 'login' not found",
        f"Command 'login' not found, and Command '['login', '{KEY}']' failed",
        f"password='{KEY}",
        f"wrong password:\n  {KEY}",
        f"\x1b[1mpassword\x1b[0m={KEY}",
        "layer.weight, " * 150_000,
        f"token={KEY}\n" * 20_000,
    ],
    ids=["cut list", "escaped", "no command", "both", "cut value", "next line", "colours", "long line", "many lines"],
)
def test_report_masks_a_message_without_losing_its_neighbours(report, combine, message):
    command = subprocess.CalledProcessError(1, f"false {KEY}")

    shown = report(combine(OSError(message), KeyError("between"), command, OSError(message))).traceback

    assert "KeyError: 'between'" in shown
    assert FAILED in shown
    assert KEY not in shown


def test_report_of_a_long_chain_is_capped_and_keeps_both_ends(report):
    retries = [OSError("no answer, " * 100) for _ in range(200)]

    shown = report(chained(KeyError("first"), *retries, KeyError("last"))).traceback

    assert len(shown) <= LONGEST_TRACEBACK
    assert "KeyError: 'first'" in shown
    assert shown.endswith("KeyError: 'last'")


@pytest.mark.parametrize("form", ["hf_@@", "https://@@hub", "--token @", "secret='@ @'", "Command '['a', '@']' "])
@pytest.mark.parametrize(
    "start",
    # The mask shrinks the second start, so the cut before the mask becomes visible.
    ["a " * (LONGEST_TRACEBACK // 32), "token=" + "a" * (LONGEST_TRACEBACK // 4)],
    ids=["cut after the mask", "cut before the mask"],
)
def test_report_shows_no_part_of_a_secret_at_the_cut_of_a_line(report, start, form):
    secret = re.sub("@(?!hub)", KEY, form)
    for room in range(10, 70):
        assert KEY[:4] not in report(OSError(f"{start[:-room]} {secret} {'b ' * 50}")).traceback


def test_report_does_not_scan_the_environment_for_each_frame(report, monkeypatch):
    def forward():
        call()

    def call():
        forward()

    checked = []
    monkeypatch.setenv("HUB_TOKEN", KEY)
    monkeypatch.setattr(masking, "_holds_secret", lambda name, _: checked.append(name))

    shown = report(raised(forward)).traceback

    assert "RecursionError" in shown
    assert checked.count("HUB_TOKEN") == 2  # for the message and for the traceback


# --- long errors ---------------------------------------------------------------------------------------------


def test_gpu_fault_is_recognised_at_the_end_of_a_huge_error(describe):
    failure = describe(RuntimeError("layer.weight, " * 150_000 + ECC))
    assert failure.evidence is Evidence.GPU_FAULT
    assert len(quoted(failure)) == len(failure.symptom) == 200


def test_many_quoted_errors_of_subprocess_take_linear_time(describe):
    """With quadratic time, this test would time out."""
    error = chained(raised(subprocess.run, "no-such-tool"), OSError("[Errno 5] I/O error\n" * 200_000))
    assert quoted(describe(error)) == "OSError: [Errno 5] I/O error"


# --- wrapped errors ------------------------------------------------------------------------------------------


def test_line_omits_a_cause_that_the_program_has_wrapped(describe):
    def log_in():
        try:
            int(KEY)
        except ValueError as error:
            raise RuntimeError("no login") from error

    assert quoted(describe(raised(log_in))) == "RuntimeError: no login"


def test_line_omits_an_unrelated_exception_that_a_library_has_caught(describe):
    """The library has only tried something else first."""
    library = {}
    source = "def cached(function):\n    try: {}['key']\n    except KeyError: function()"
    exec(compile(source, "/lib/site-packages/cache.py", "exec"), library)
    assert quoted(describe(raised(library["cached"], lambda: 1 / 0))) == "ZeroDivisionError: division by zero"


@pytest.mark.parametrize(("start", "is_joined"), [("", False), ("No model. ", False), ("Some advice. " * 14, True)])
def test_line_shows_a_quoted_cause_once(describe, start, is_joined):
    library = {}
    source = "def get(start, text):\n try: raise ValueError(text)\n except ValueError: raise OSError(start + text)"
    exec(compile(source, "/lib/site-packages/client.py", "exec"), library)

    line = quoted(describe(raised(library["get"], start, "Max retries exceeded for /shards/7.tar" + ", refused" * 30)))

    assert line.count("Max retries") == line.count("/shards/7.tar") == 1
    assert ("caused by" in line) == is_joined


NCCL = (
    "NCCL error in: /pytorch/torch/csrc/distributed/c10d/NCCLUtils.cpp:94, unhandled system error "
    "(run with NCCL_DEBUG=INFO for details), NCCL version 2.29.3"
)
SHORT_NCCL = "NCCL error, unhandled system error, NCCL version 2.29.3"
MISMATCH = "nvmlInit_v2() failed: Driver/library version mismatch"


@pytest.mark.parametrize("wrappers", [[], [OSError("step 12 failed")]])
@pytest.mark.parametrize(
    ("last_error", "line"),
    [
        (MISMATCH, f"{SHORT_NCCL}; last error: {MISMATCH}"),
        (f"token={KEY}", f"{SHORT_NCCL}; last error: token=***"),
        ("\nException raised from create", NCCL),
        ("", NCCL),
    ],
)
def test_last_error_of_nccl_is_shown_but_changes_no_symptom(describe, wrappers, last_error, line):
    failure = describe(chained(RuntimeError(f"{NCCL}\nncclSystemError\nLast error:\n{last_error}"), *wrappers))

    assert quoted(failure) == f"RuntimeError: {line}"
    assert (failure.evidence, failure.symptom) == (Evidence.LOST_PEER, f"RuntimeError: {NCCL}")


def test_last_error_of_another_library_is_not_stored(describe):
    assert quoted(describe(OSError(f"no login\nLast error:\n{KEY}"))) == "OSError: no login"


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
def test_checkpoint_error_names_the_rank_that_decides_its_kind(describe, errors, line, kind):
    from torch.distributed.checkpoint.api import CheckpointException, _wrap_exception

    failure = describe(CheckpointException("write", {rank: _wrap_exception(error) for rank, error in errors.items()}))
    assert (quoted(failure), failure.evidence) == (f"CheckpointException: {line}", kind)


SAMPLE = "IndexError: sample 7"
WRAPPED = {
    "torch": {
        "loader": SAMPLE,
        "spawn": SAMPLE,
        "pool": SAMPLE,
        "save": "(RuntimeError: .*unexpected pos .*; caused by )?OSError: .* File too large",  # torch 2.16 wraps none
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

    lines = {name: quoted(describe_failure(3, 1, f"{tmp_path}/{name}.json")) for name in WRAPPED[library]}
    wrong = {name: line for name, line in lines.items() if not re.fullmatch(WRAPPED[library][name], line)}
    assert not wrong
