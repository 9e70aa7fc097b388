"""The real command: one short drill for each verdict, and what becomes of the job's processes."""

from __future__ import annotations

import json
import os
import select
import signal
import subprocess
import sys
from argparse import ArgumentParser
from pathlib import Path

import psutil
import pytest
from rdzv_drill import drill_command
from rdzv_drill.running.job import variables_for
from rdzv_drill.running.leftovers import Leftovers
from rdzv_drill.running.reading import last_output

from tests.jobs.fork_server import begin_like_a_command

DRILL = [str(Path(sys.executable).with_name("rdzv")), "drill", "--quick"]
TRAINEE = [sys.executable, str(Path(__file__).with_name("trainee.py")), "."]


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


def drill(*words: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*DRILL, *words], env=os.environ | variables, capture_output=True, text=True, check=False)


def test_without_proc_it_says_that_it_needs_linux(monkeypatch, capsys):
    run, exists = drill_command(parser := ArgumentParser()), os.path.exists
    monkeypatch.setattr(os.path, "exists", lambda path: not str(path).startswith("/proc") and exists(path))
    with pytest.raises(SystemExit, match="2"):
        run(parser.parse_args(["--kill-at=8", "true"]))
    assert "needs Linux" in capsys.readouterr().err


@pytest.mark.needs_torch
@pytest.mark.timeout(300)
def test_a_right_script_gets_status_0(tmp_path):
    done = drill("--", *TRAINEE)
    assert (done.returncode, done.stdout.splitlines()[-1]) == (0, "The resume after step 5 repeated correctly."), (
        done.stdout
    )
    assert "writes its real checkpoints" in done.stderr.splitlines()[0]
    assert not list(tmp_path.glob("rdzv-drill-*"))


@pytest.mark.exhaustive
@pytest.mark.needs_torch
@pytest.mark.timeout(300)
def test_a_script_may_resume_only_after_a_restart_by_its_launcher(tmp_path):
    (tmp_path / "train.py").write_text(f"""if True:
        import os, runpy, sys
        sys.argv += ["bad-no-load"] if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" else []
        runpy.run_path({TRAINEE[1]!r}, run_name="__main__")""")
    done = drill("--", sys.executable, "-m", "torch.distributed.run", "--standalone", "train.py", ".", "ddp")
    assert done.returncode == 0, done.stdout


@pytest.mark.exhaustive
@pytest.mark.needs_torch
@pytest.mark.timeout(300)
def test_a_wrong_script_gets_status_1():
    done = drill("--json", "--kill-at=8", "--", *TRAINEE, "bad-data")
    found = json.loads(done.stdout)
    assert (done.returncode, found["reason"]) == (1, "Not restored: batches.")
    assert Path(found["logs"], "second.log").exists()


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["no-such-command"], "did not start: no-such-command: No such file or directory"),
        ([sys.executable, "-c", "pass"], "saw no step of an optimizer"),
        ([sys.executable, "-c", "{}['lost']"], "KeyError: 'lost'"),
        ([sys.executable, "-I", "-c", "pass"], "saw no Python"),
        (["sh", "-c", f"PYTHONPATH=src '{sys.executable}' -c pass"], "saw no Python"),
        (["--timeout=0.1", "--", "tail", "-f", os.devnull], "for longer than --timeout"),
    ],
)
def test_a_command_that_cannot_be_judged_gets_status_2(words, said):
    done = drill(*words)
    assert done.returncode == 2
    assert said in done.stdout


@pytest.mark.parametrize("words", [[], ["--kill-at=1", "true"], ["--timeout=nan", "true"]])
def test_a_wrong_command_line_starts_nothing(words):
    done = drill(*words)
    assert (done.returncode, done.stdout, done.stderr[:6]) == (2, "", "usage:")


@pytest.mark.exhaustive
@pytest.mark.needs_torch
@pytest.mark.timeout(300)
def test_a_long_job_without_the_probe_is_ended_before_the_timeout():
    done = drill(sys.executable, "-I", "-c", "import signal, torch; signal.pause()")
    assert done.returncode == 2
    assert "cannot see into it" in done.stdout


def test_the_output_ends_before_the_traceback_of_torchrun(tmp_path):
    lines = (
        "train.py: error: the following arguments are required: --data",
        "E0101 1 torch/distributed/elastic/multiprocessing/api.py:1] failed (exitcode: 2) local_rank: 0",
    )
    (log := tmp_path / "log").write_text("\n".join([*lines, *["  File run.py"] * 20, "ChildFailedError:"]))
    assert last_output(log) == lines


def test_the_output_leaves_out_only_how_torchrun_stops_the_other_workers(tmp_path):
    (log := tmp_path / "log").write_text("W0101 Sending process 7 closing signal SIGTERM\nOSError: no closing signal")
    assert last_output(log) == ("OSError: no closing signal",)


def test_a_file_is_damaged_until_the_job_writes_it_again(tmp_path):
    (file := tmp_path / "state.json").touch()
    (leftovers := Leftovers()).note_write(str(file), is_interrupted=True)
    assert leftovers.existing()[0].is_damaged
    file.write_text("{}")
    assert not leftovers.existing()[0].is_damaged


def test_a_restarted_worker_sees_a_restart_count(tmp_path):
    variables = variables_for(tmp_path / "journal", guard_before=0, to_interrupt=None, previous=(0, 1))
    program = "import os; print(os.environ['TORCHELASTIC_RESTART_COUNT'])"
    environment = os.environ | variables | {"TORCHELASTIC_RESTART_COUNT": "0"}
    assert subprocess.check_output([sys.executable, "-c", program], env=environment) == b"1\n"


def test_the_program_keeps_its_sitecustomize_and_its_path(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("MINE = True")
    program = "import sys, sitecustomize; print(sitecustomize.MINE, sys.path[1], 'torch' in sys.modules)"
    done = drill("--json", sys.executable, "-c", program, PYTHONPATH=str(tmp_path))
    assert json.loads(done.stdout)["output"] == [f"True {tmp_path} False"]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_a_signal_ends_all_processes_of_the_job_and_no_other(number):
    """The job has an orphan in a session of its own. The stranger is a child of the drill, from before its exec."""
    os.mkfifo("job")
    job = "trap '' INT TERM HUP; exec >job; (setsid sh -c 'echo up; exec tail -f /dev/null' &); exec sleep 600"
    shell = ["sh", "-c", 'setsid sleep 600 >/dev/null & echo $!; exec "$@"', "sh", *DRILL, "sh", "-c", job]
    options = {"stdout": subprocess.PIPE, "start_new_session": True, "preexec_fn": begin_like_a_command}

    with subprocess.Popen(shell, **options) as process, open("job", "rb", buffering=0) as pipe:
        stranger = psutil.Process(int(process.stdout.readline()))
        try:
            assert pipe.readline() == b"up\n"

            os.killpg(process.pid, number)

            assert process.wait() == (-number if number == signal.SIGKILL else 128 + number)
            assert select.select([pipe], [], [], 60 if number == signal.SIGKILL else 0)[0], "a process holds the pipe"
            assert pipe.read() == b""
            assert stranger.status() != psutil.STATUS_ZOMBIE
        finally:
            stranger.kill()
