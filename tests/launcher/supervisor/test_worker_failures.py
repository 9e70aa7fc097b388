"""What a launcher makes of the traces that a failed worker leaves: its error file, its stderr, its status."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from rdzv_engine.machine.state.report import Evidence
from rdzv_launcher.supervisor import stderr
from rdzv_launcher.supervisor import worker_failures as exits
from rdzv_launcher.supervisor.stderr import Stderr
from rdzv_launcher.worker import collectives, evidence
from tests.jobs.gpu.recordings import FAILING_RANKS, read_recordings

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

ECC = "CUDA error: uncorrectable ECC error encountered"
TIMEOUT = "[Rank 1] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=199)"
OURS = "from rdzv_launcher.worker.evidence import record_uncaught_exceptions as r; r(print); main()"
TORCHS = "from torch.distributed.elastic.multiprocessing.errors import record; record(main)()"

RESET = """
import socket, struct
server = socket.create_server(("127.0.0.1", 0))
client = socket.create_connection(server.getsockname())
with server.accept()[0] as other:
    other.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
client.recv(1)"""
IN_TORCH = """
def wait(): exec(compile("raise RuntimeError('Connection reset by peer')", "/lib/torch/distributed/c10d.py", "exec"))
"""
WRAPPED = IN_TORCH + "try: wait()\nexcept RuntimeError as error: raise ValueError('no step') from error"
CALLED_BACK = """
def hook(): raise RuntimeError('Connection reset by peer')
exec(compile("hook()", "/lib/torch/distributed/c10d.py", "exec"))"""


def slow(*values: object) -> object:
    return pytest.param(*values, marks=[pytest.mark.slow, pytest.mark.needs_torch])


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("recorder", "program", "kind", "line"),
    [
        (OURS, "raise ValueError('no step')", Evidence.OWN_ERROR, "ValueError at train.py:1"),
        (OURS, RESET, Evidence.OWN_ERROR, "ConnectionResetError: Connection reset by peer at train.py:7"),
        (OURS, IN_TORCH + "wait()", Evidence.LOST_PEER, "RuntimeError: Connection reset in wait at train.py:2"),
        (OURS, WRAPPED, Evidence.LOST_PEER, "ValueError: Connection reset at train.py:4"),
        (OURS, CALLED_BACK, Evidence.OWN_ERROR, "RuntimeError: Connection reset in hook at train.py:2"),
        (OURS, "raise KeyError(1) from MemoryError()", Evidence.OUT_OF_MEMORY, "KeyError at train.py:1"),
        (OURS, "{}['loss']  # CUDA out of memory", Evidence.OWN_ERROR, "KeyError at train.py:1"),
        (OURS, f"raise RuntimeError('in step 4:\\n{ECC}')", Evidence.GPU_FAULT, f"RuntimeError: {ECC} at train.py:1"),
        slow(TORCHS, WRAPPED, Evidence.LOST_PEER, "ValueError: Connection reset at train.py:4"),
        slow(TORCHS, "import torch; torch.empty(2**60, dtype=torch.int8)", Evidence.OUT_OF_MEMORY, "RuntimeError: "),
    ],
    ids=lambda value: "" if isinstance(value, str) else value.name,
)
def test_a_real_exception_is_judged_by_its_type_and_its_place(tmp_path, recorder, program, kind, line):
    (tmp_path / "train.py").write_text(program)
    main = "import runpy\ndef main(): runpy.run_path('train.py')\n"
    environment = {**os.environ, "TORCHELASTIC_ERROR_FILE": "error.json"}
    done = subprocess.run([sys.executable, "-c", main + recorder], cwd=tmp_path, env=environment, timeout=100)
    failure = exits.describe_failure(3, done.returncode, str(tmp_path / "error.json"))
    assert failure.evidence is kind
    assert failure.text.startswith(f"rank 3 exited with status 1 ({line}")


def watchdog(rank: int, error: str) -> str:
    """What torch 2.6 to 2.13 print. In a process group other than the first, "Rank" is not the rank in the job."""
    text = f"[PG ID 2 PG GUID 5 Rank 1] Process group watchdog thread terminated with exception: {error}\n"
    frames = "frame #0: c10::Error::Error(c10::SourceLocation, std::string) + 0x96\n" * 9
    log = f"[rank{rank}]:[E817 17:40:34.227531918 ProcessGroupNCCL.cpp:1515] "
    return f"{log}{text}{frames}terminate called after throwing an instance of 'c10::Error'\n  what():  {text}{frames}"


@pytest.fixture
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(stderr, "INHERITED", str(tmp_path / "log"))
    return tmp_path / "log"


@pytest.mark.parametrize(
    ("text", "line"),
    [
        (watchdog(4, ECC), ECC),
        (f"caught and retried: {ECC}\n", ""),
        ("  what():  std::bad_alloc\n", "std::bad_alloc"),
        ("[rank4]:[F1226 11:00:00.1 ProcessGroupNCCL.cpp:1557] Terminating the process\n", "Terminating the process"),
        ("[rank4]:[E1226 11:00:00.1 a.cpp:1] Aborting process on rank 4\n", "Aborting process on rank 4"),
        (watchdog(4, ECC) + watchdog(4, TIMEOUT), TIMEOUT),
        ("\udcff" * 2 * stderr.TAIL + watchdog(4, ECC), ECC),
    ],
    ids=range(7),
)
def test_the_last_fatal_line_of_a_workers_own_file_is_kept(log, text, line):
    log.write_text(text, errors="surrogateescape")
    assert Stderr(4, str(log)).last_error() == line


def test_in_a_shared_file_a_worker_gets_only_its_own_line_of_this_round(log):
    log.write_text(watchdog(1, ECC))
    workers = [Stderr(rank, "") for rank in range(6)]
    with log.open("a") as file:
        file.write(
            watchdog(0, TIMEOUT) + watchdog(2, ECC) + f"  what():  [PG ID 0 PG GUID 0(default_pg) Rank 3] {ECC}\n"
        )
        file.write("[rank4]: half a line" + watchdog(5, ECC))
    kinds = [exits.describe_failure(0, -signal.SIGABRT, "", one).evidence.name for one in workers]
    assert kinds == ["WAITED", "ABORTED", "GPU_FAULT", "GPU_FAULT", "ABORTED", "ABORTED"]


def test_stderr_that_is_a_pipe_is_not_consumed(log):
    os.mkfifo(log)
    with open(os.open(log, os.O_RDWR | os.O_NONBLOCK), "r+b", buffering=0) as pipe:
        worker = Stderr(0, "")
        pipe.write(said := watchdog(0, ECC).encode())
        assert (worker.is_readable, worker.last_error()) == (False, "")
        assert pipe.read(len(said)) == said


def test_failure_text_from_stderr_masks_passwords(log):
    log.write_text("  what():  cannot open redis://me:secret@db\n")
    assert "secret" not in exits.describe_failure(0, 134, "", Stderr(0, str(log))).text


@pytest.mark.parametrize(
    ("status", "error", "kind"),
    [
        (-9, "", Evidence.OUT_OF_MEMORY),
        (137, "", Evidence.OUT_OF_MEMORY),
        (1, "RuntimeError: DataLoader worker (pid 7) is killed by signal: Killed. ", Evidence.OUT_OF_MEMORY),
        (-11, "", Evidence.OWN_ERROR),
        (-9, "KeyError: 1", Evidence.OWN_ERROR),
    ],
)
def test_sigkill_counts_as_out_of_memory_only_after_an_oom_kill(tmp_path, status, error, kind):
    (file := tmp_path / "error.json").write_text(f'{{"message": {{"message": "{error}"}}}}')
    assert exits.describe_failure(0, status, str(file), lacked_memory=True).evidence is kind
    assert exits.describe_failure(0, status, str(file)).evidence is Evidence.OWN_ERROR


def test_oom_kill_count_is_read_from_vmstat(tmp_path, monkeypatch):
    monkeypatch.setattr(exits, "KERNEL_COUNTERS", tmp_path / "vmstat")
    assert exits.count_memory_kills() == 0
    exits.KERNEL_COUNTERS.write_text("drop_slab 1\noom_kill 12\n")
    assert exits.count_memory_kills() == 12


RECORDINGS = read_recordings()


@pytest.fixture
def judge(tmp_path, monkeypatch):
    """Judges a worker that has aborted with these lines in its launcher's stderr, and maybe after an exception."""
    log, error_file = tmp_path / "log", str(tmp_path / "error.json")
    monkeypatch.setattr(stderr, "INHERITED", str(log))
    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", error_file)

    def judge(rank: int, lines: list[str], error: Exception | None = None) -> Evidence:
        reader = Stderr(rank, "")
        log.write_text("\n".join(lines))
        if error is not None:
            evidence._write_error(error, evidence._error_file())
        return exits.describe_failure(rank, -signal.SIGABRT, error_file, reader).evidence

    return judge


@pytest.mark.parametrize("error", [None, KeyError("no result")], ids=["no exception", "a later exception"])
@pytest.mark.parametrize(("case", "rank"), FAILING_RANKS.items())
@pytest.mark.parametrize("recording", RECORDINGS)
def test_first_nccl_watchdog_error_decides_the_kind_of_failure(judge, recording, case, rank, error):
    kind = Evidence.GPU_FAULT if case == "ecc-error" else Evidence.WAITED
    assert judge(rank, RECORDINGS[recording][case]["stderr"], error) is kind


@pytest.mark.parametrize(
    ("rank", "before", "error", "kind"),
    [
        pytest.param(
            0, ["[rank0]: ValueError: no step"], ValueError("no step"), Evidence.OWN_ERROR, id="it came first"
        ),
        pytest.param(1, [], ValueError("no step"), Evidence.OWN_ERROR, id="another rank has waited"),
        pytest.param(0, [], RuntimeError(ECC), Evidence.GPU_FAULT, id="no empty result explains it"),
    ],
)
@pytest.mark.parametrize("recording", RECORDINGS)
def test_nccl_timeout_in_stderr_does_not_excuse_unrelated_exceptions(judge, recording, rank, before, error, kind):
    assert judge(rank, [*before, *RECORDINGS[recording]["nccl-timeout"]["stderr"]], error) is kind


@pytest.mark.parametrize(
    ("name", "has_given_up", "kind"),
    [
        ("KeyError", False, Evidence.OWN_ERROR),
        ("KeyError", True, Evidence.HIDDEN),
        ("DistBackendError", False, Evidence.HIDDEN),
    ],
)
def test_nccl_failure_without_stderr_blames_nobody(judge, monkeypatch, name, has_given_up, kind):
    monkeypatch.setattr(collectives, "has_given_up", lambda: has_given_up)
    assert judge(0, [], type(name, (Exception,), {})("NCCL operation failed")) is kind
