"""``hang_timeout`` with real jobs, whose program knows nothing of rdzv-core."""

from __future__ import annotations

import json
import os
import re
import shlex
from functools import partial
from textwrap import dedent

import pytest
from rdzv_testing.suite import eventually

from tests.jobs.launcher import WORKERS, run_torchrun, wait_for_exit
from tests.jobs.own_addresses import STEADY, start
from tests.jobs.queries import history, rdzv
from tests.tiers import before_release

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(400)]

TIMEOUT = 4
exhaustive = partial(pytest.param, marks=pytest.mark.exhaustive)


@pytest.fixture
def run(make_job, tmp_path):
    """Start a job of three nodes in a folder."""

    def run(*arguments, **settings):
        settings = {"worker": "stock", "conf": {**STEADY, "hang_timeout": TIMEOUT}, **settings}
        arguments = [*arguments, f"--folder={tmp_path}"]
        job = make_job("3", backend="folder", endpoint=str(tmp_path / "meet"), arguments=arguments, **settings)
        for name in "abc":
            start(job, name, GLOO_SOCKET_IFNAME="lo")
        return job

    return run


def stalls(job):
    events = history(job.endpoint, job.run_id, job.backend)
    return [(event["host"], event["reason"]) for event in events if event["event"] == "round_stalled"]


def logs(job):
    return "".join(node.log() for node in job.nodes.values())


@pytest.mark.parametrize(
    ("deed", "wait", "place"),
    [
        ("waits_for_its_loader", "wait_as_nccl", "in __next__"),
        before_release("waits_for_its_forked_loader", "wait_as_nccl", "in __next__"),
        before_release("logs_in_a_thread", "wait_in_a_chain", "in logs_in_a_thread"),
        ("keeps_the_lock", "wait_as_nccl", "in keeps_the_lock"),
        before_release("sleeps", "wait_for_a_message", "in sleeps"),
        exhaustive("sleeps", "wait_as_gloo", "in sleeps"),
        exhaustive("stops", "wait_as_nccl", "stopped by a signal"),
    ],
)
def test_a_hang_ends_and_its_host_is_named(run, deed, wait, place):
    job = run(deed, f"--wait={wait}")
    job.expect_to_end_well()
    ((host, reason),) = stalls(job)
    assert host == ("" if deed == "keeps_the_lock" else "127.0.0.3"), "a rank that holds the GIL may only be waiting"
    assert reason.startswith(f"rank 2 on 127.0.0.3 is {place}")
    assert ("waiting for a DataLoader in __iter__ (stock.py:" in reason) == deed.endswith("_loader")


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("deed", "sign"), [("evaluates", "runs Python code"), before_release("spins_like_cuda", "computes|runs")]
)
def test_an_endless_loop_is_reported_with_its_sign_and_ends_at_the_hard_limit(run, deed, sign):
    job = run(deed, conf={**STEADY, "hang_timeout": TIMEOUT, "stall_timeout": 3 * TIMEOUT})
    job.expect_to_end_well()
    ((host, reason),) = stalls(job)
    assert (host, reason.partition(" (")[0]) == ("127.0.0.3", f"rank 2 on 127.0.0.3 is in {deed}")
    assert len(re.findall(rf"is delayed: .* rank 2 may be at work: process \d+ .*({sign})", logs(job))) == 1
    assert "which is the limit of stall_timeout" in logs(job)


@pytest.mark.before_release
def test_a_hang_before_the_first_collective_names_one_of_several_workers_of_a_host(run):
    job = run("sleeps", "--steps=0", workers_per_node=2)
    job.expect_to_end_well()
    ((host, reason),) = stalls(job)
    assert host == "127.0.0.3"
    assert re.fullmatch(r"rank 5 on 127.0.0.3 is in sleeps \(.*\); 5 ranks wait in wait_as_nccl \(.*\)", reason)


@pytest.mark.parametrize(
    "deeds",
    [
        ["polls", "downloads", "runs_a_child"],
        exhaustive(
            ["evaluates", "calls_functions", "computes", "saves_slowly", "reads_in_a_thread", "computes_in_a_thread"]
        ),
    ],
)
def test_a_rank_that_works_may_keep_the_others_waiting(run, tmp_path, deeds):
    job = run(*deeds)
    job.wait(lambda: "begins with" in logs(job), "the first round")
    for deed in deeds:
        said = r"rank 2 on 127.0.0.3 has kept 2 ranks waiting in wait_as_nccl \S+ for (\d+) s; it works in \S+ \S+"
        before = len(logs(job).split("is delayed"))

        def has_lasted(said=said):
            found = re.search(said, rdzv(job.endpoint, job.backend, "show", job.run_id), re.IGNORECASE)
            return "has stalled" in logs(job) or (found and int(found[1]) >= 2 * TIMEOUT)

        job.wait(has_lasted, f"a long delay by {deed}")
        assert "has stalled" not in logs(job), deed
        job.wait(lambda before=before: len(logs(job).split("is delayed")) > before, "the leader's warning")
        (tmp_path / deed).touch()
        job.wait(lambda: not has_lasted(), "the end of the delay")
    job.expect_to_end_well()
    assert not stalls(job)


@pytest.mark.before_release
def test_a_rank_that_exits_right_after_its_long_work_leaves_no_hang_behind(run, tmp_path):
    job = run("evaluates", "--lingers=3")
    job.wait(lambda: "it works in evaluates" in logs(job), "the leader's warning")
    (tmp_path / "evaluates").touch()
    job.expect_to_end_well()
    assert not stalls(job)
    assert "has stalled" not in logs(job)


BEGINS = """
import datetime, os, sys, time, torch, torch.distributed as dist
rank = int(os.environ["RANK"])
"""
FORKS = "--run-path", "--start-method=fork"


def launch_program(tmp_path, conf, program, *options):
    (tmp_path / "train.py").write_text(BEGINS + dedent(program))
    return launch(tmp_path, "job", conf, *options, str(tmp_path / "train.py"), workers=2, GLOO_SOCKET_IFNAME="lo")


@pytest.mark.before_release
def test_a_job_that_always_hangs_ends(tmp_path):
    """Rank 1 waits as in Lightning's ``prepare_data()``."""
    program = """
        dist.init_process_group("gloo", timeout=datetime.timedelta(hours=3))
        barrier = dist.new_group().monitored_barrier
        if rank == 0:
            time.sleep(3600)
        barrier()
    """

    status, log = launch_program(tmp_path, "hang_timeout=2", program, *FORKS)

    assert status == 70, log
    assert re.search("5 rounds have hung without progress.* reported steps would show", log.splitlines()[-1])
    assert "Restarting" not in log
    assert log.count("raised the timeout of its process group") == 1
    assert len(re.findall("WARNING Round . has stalled", log)) == 5
    assert "worker/watch.py" not in log


def test_with_no_restart_left_a_worker_that_waits_completes_its_background_save(tmp_path):
    program = f"""
        import pathlib, threading
        def save():
            while "has failed" not in pathlib.Path({str(tmp_path / "job")!r}).read_text():
                time.sleep(0.05)
            time.sleep(4)  # it compresses, and writes nothing
            pathlib.Path({str(tmp_path / "model")!r}).touch()
            os._exit(1)
        assert rank == 0
        threading.Thread(target=save).start()
        dist.init_process_group("gloo")
    """

    status, log = launch_program(tmp_path, "hang_timeout=1h,exit_timeout=1h", program, *FORKS)

    assert (status, (tmp_path / "model").exists()) == (1, True), log


@pytest.mark.exhaustive
def test_a_wrapper_with_torch_does_not_restart_the_program_that_it_hides(tmp_path):
    program = """
        if os.fork():
            sys.exit(os.wait()[1])
        dist.init_process_group("gloo")
        for _ in range(200):
            dist.barrier()
            time.sleep(0.1)
        os._exit(0)
    """

    status, log = launch_program(tmp_path, "hang_timeout=4,stall_timeout=10", program, *FORKS)

    assert (status, "has stalled" in log, "does not see the program" in log) == (0, False, True), log


# --- how it gets into a worker -------------------------------------------------------------------------------

LOOKS = """
import json, os, subprocess, sys, threading
child = [sys.executable, "-c", "import sys; print('rdzv_core' in sys.modules)"]
facts = {
    "own": getattr(sys.modules.get("sitecustomize"), "OWN", False),
    "path": sys.path,
    "environment": {k: v for k, v in os.environ.items() if not k.startswith(("RDZV_", "TORCH", "MASTER_", "PET_"))},
    "threads": threading.active_count(),
    "child": subprocess.run(child, capture_output=True, text=True).stdout,
}
print("FACTS", json.dumps([facts, "rdzv_core" in sys.modules]))
"""


def launch(tmp_path, name, conf, *command, workers=1, meanwhile=lambda: None, **variables):
    """Run the command torchrun for one node to its end, and return its output."""
    meeting = ["--rdzv-backend=folder", f"--rdzv-endpoint={tmp_path / 'meet'}", f"--rdzv-id={name}"]
    options = [f"--nproc-per-node={workers}", "--local-addr=127.0.0.1", f"--rdzv-conf={conf}"]
    environment = {**os.environ, **variables}
    with run_torchrun([*meeting, *options, *command], environment, tmp_path / name) as launcher:
        try:
            meanwhile()
            status = wait_for_exit(launcher, tmp_path / name, patience=300)
        finally:
            launcher.terminate()
    return status, (tmp_path / name).read_text()


def with_path(folder):
    return os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))


@pytest.mark.before_release
def test_the_program_sees_what_it_would_see_without_the_option(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("OWN = True\n")
    (tmp_path / "looks.py").write_text(LOOKS)
    seen = []
    for name, conf in [("plain", "stall_timeout=600"), ("watched", "hang_timeout=600")]:
        status, log = launch(tmp_path, name, conf, str(tmp_path / "looks.py"), PYTHONPATH=with_path(tmp_path))
        assert status == 0, log
        assert ("has called rdzv_core.worker.progress()" in log) == (name == "plain")
        seen.append(json.loads(log.partition("FACTS")[2].splitlines()[0]))
    assert seen[0][0]["own"]
    assert seen == [[seen[0][0], False], [seen[0][0], True]]


@pytest.mark.before_release
@pytest.mark.parametrize(
    "way", ["shell", before_release("warm"), exhaustive("script"), exhaustive("module"), exhaustive("spawn")]
)
def test_a_hang_ends_however_the_program_is_started(tmp_path, way):
    program = [str(WORKERS / "stock.py"), "evaluates", "sleeps", f"--folder={tmp_path}"]
    helpers = "python -c 'raise KeyError'; python -c 'import time; time.sleep(600)' &"
    command = {
        "shell": ["--no-python", "sh", "-c", f"{helpers} python {shlex.join(program)}; s=$?; kill $!; exit $s"],
        "module": ["-m", "stock", *program[1:]],
        "spawn": ["--run-path", *program],
    }.get(way, program)
    conf = f"hang_timeout={TIMEOUT}" + ",warm_workers=true" * (way == "warm")

    def let_it_hang():
        ready = partial(re.findall, r"is ready\. It waits at \S*stock.py")
        eventually("standbys", lambda: way != "warm" or len(ready((tmp_path / "job").read_text())) >= 2, within=240)
        (tmp_path / "evaluates").touch()

    status, log = launch(
        tmp_path, "job", conf, *command, workers=2, meanwhile=let_it_hang, PYTHONPATH=with_path(WORKERS)
    )

    assert status == 0, log
    assert "has stalled (a hang): rank 1 on 127.0.0.1 is in sleeps (stock.py:" in log
    assert "in sleeps\n" in log, "the stack"
    if way == "warm":
        assert "Local rank 1 starts warm" in log


@pytest.mark.before_release
def test_a_recorder_that_is_off_is_an_error(tmp_path):
    status, log = launch(tmp_path, "job", "hang_timeout=9", "--no-python", "true", TORCH_FR_BUFFER_SIZE="0")
    assert status == 1
    assert "Option 'hang_timeout' cannot work: with TORCH_FR_BUFFER_SIZE=0" in log


@pytest.mark.before_release
def test_a_wrapper_that_hides_the_program_gets_a_warning(tmp_path):
    waits = f"until grep -q 'no effect' {tmp_path / 'job'}; do sleep 0.2; done"
    status, log = launch(tmp_path, "job", "hang_timeout=1", "--no-python", "sh", "-c", waits)
    assert status == 0
    assert "Option 'hang_timeout' has no effect so far" in log
