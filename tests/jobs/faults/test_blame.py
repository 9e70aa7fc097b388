"""Programs as people write them must lose no innocent host, and no checkpoint."""

from __future__ import annotations

import signal
from functools import partial

import psutil
import pytest

from tests.jobs.own_addresses import STEADY, WATCHES, start
from tests.jobs.queries import history, wait_for_history, wait_for_log, wait_until_all_say
from tests.tiers import before_release

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.slow,
    pytest.mark.timeout(240),
    pytest.mark.parametrize("job_over_any_store", ["redis"], indirect=True),
]

HEAD = "import atexit, os, time\nfrom rdzv_core import worker\n"


@pytest.fixture
def make(job_over_any_store):
    return partial(job_over_any_store, worker="snippet", max_restarts=100)


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("error", "blamed"),
    [("RuntimeError('[gloo/transport/tcp/pair.cc:547] Connection closed')", "127.0.0.2"), ("KeyError('loss')", "")],
)
def test_an_error_counts_although_its_worker_is_slow_to_exit(make, end, error, blamed):
    job = make("1:2", conf={**STEADY, "max_node_failures": 1})
    head = HEAD + "time.sleep(600 * life)\n"
    start(job, "a", head + f"while not os.path.exists('{end}'): time.sleep(0.02)\nraise {error}")
    slow = start(job, "b", head + "atexit.register(time.sleep, 600)\nraise KeyError('loss')")
    job.wait(lambda: "KeyError" in slow.log(), "the first error")
    end.touch()

    wait_for_history(job, "round 2 with")
    events = history(job.endpoint, job.run_id, job.backend)
    assert {event["host"] for event in events if event["event"] in ("node_failed", "host_drained")} == {blamed}


ECC = "CUDA error: uncorrectable ECC error encountered"


@pytest.mark.parametrize(
    ("error", "environment", "blamed", "said"),
    [
        (f"[Rank 1] {ECC}", {}, "127.0.0.2", ECC),
        (ECC, {"PET_TEE": "2"}, "127.0.0.2", ECC),
        (ECC, {}, "", "aborted, maybe only because they waited"),
        ("[Rank 1] Watchdog caught collective operation timeout", {}, "", "lost a peer"),
    ],
    ids=["shared file", "own file", "no rank in the line", "victim"],
)
def test_an_abort_counts_against_a_host_only_by_its_last_line(make, end, error, environment, blamed, said):
    job = make("1:2", conf={**STEADY, "max_node_failures": 1, "leave_notice": 600}, environment=environment)
    head = (
        "import ctypes, os, resource, time\ntime.sleep(600 * life)\nresource.setrlimit(resource.RLIMIT_CORE, (0, 0))\n"
    )
    start(job, "a", head + "time.sleep(600)")
    throw = f"ctypes.CDLL('libstdc++.so.6')._ZSt21__throw_runtime_errorPKc(b'{error}')"
    start(job, "b", head + f"while not os.path.exists('{end}'): time.sleep(0.02)\n{throw}")
    wait_until_all_say(job, WATCHES)
    end.touch()

    wait_for_history(job, "round 2 with")
    events = history(job.endpoint, job.run_id, job.backend)
    assert {event["host"] for event in events if event["event"] in ("node_failed", "host_drained")} == {blamed}
    assert said in str(events)


RAISES_ECC = f"""
import os, time
from pathlib import Path
folder = Path(os.environ["RDZV_TEST_PROGRESS"])
while not (folder.parent / "end").exists():
    faults = folder / "faults"
    if faults.exists() and life < len(faults.read_text()):
        raise RuntimeError({ECC!r})
    time.sleep(0.02)
"""
"""An unchanged script. It fails in so many rounds as the file ``faults`` of its node has characters."""


@pytest.mark.parametrize(
    ("faults", "restarts", "conf", "status"),
    [
        pytest.param(9, 3, {}, 69, id="broken"),
        pytest.param(9, 1, {}, 69, id="no restart left"),
        pytest.param(1, 3, {}, 0, id="it passes"),
        before_release(3, 3, {"drain_bad_nodes": False}, 0),
    ],
)
def test_a_spare_replaces_a_broken_gpu_without_any_option(make, faults, restarts, conf, status):
    job = make("2", arguments=[RAISES_ECC], max_restarts=restarts, conf={**STEADY, "exit_timeout": 0, **conf})
    healthy, faulty = start(job, "a"), start(job, "b")
    job.wait(lambda: healthy.lives() and faulty.lives(), "the first round")
    wait_for_log(job, start(job, "c"), "is a spare")

    (faulty.folder / "faults").write_text("x" * faults)
    failed_rounds = 2 if status else faults
    job.wait(lambda: healthy.lives() > failed_rounds, "a round without a fault")
    (job.folder / "end").touch()
    assert job.statuses() == {"a": 0, "b": status, "c": 0}, job.story()
    assert (healthy.lives(), job.nodes["c"].lives()) == (failed_rounds + 1, 1 if status else 0)


SWITCH_FAILS_TWICE = f"""
import os, time
from pathlib import Path
folder = Path(os.environ["RDZV_TEST_PROGRESS"])
if life == 2:
    raise SystemExit

if folder.name == "b":
    (folder.parent / f"b runs {{life}}").touch()
    while f"Restarting the workers of round {{life + 1}}" not in (folder / "log").read_text():
        time.sleep(0.02)
    time.sleep(0.3)  # longer than its launcher would need to stop it

while not (folder.parent / f"b runs {{life}}").exists():
    time.sleep(0.02)
raise RuntimeError({ECC!r})
"""
"""The error reaches b only after the restart for a's failure has been announced."""


@pytest.mark.before_release
def test_a_fault_that_reaches_the_other_host_a_moment_later_drains_nobody(make):
    job = make("1:2", arguments=[SWITCH_FAILS_TWICE], conf=STEADY)
    start(job, "a")
    start(job, "b")
    job.expect_to_end_well()


@pytest.mark.before_release
def test_a_node_that_never_reports_progress_does_not_prevent_the_restart(make):
    job = make("2", conf={**STEADY, "stall_timeout": 1})
    start(job, "a", HEAD + "worker.progress(1); worker.progress(2); time.sleep(600)")
    start(job, "b", HEAD + "def load(): time.sleep(600)\nload()")
    job.wait(lambda: "in load\n" in job.nodes["b"].log(), "the stack of the silent worker")
    wait_for_history(job, "has stalled")
    wait_for_history(job, "the job stopped at step 2")


@pytest.mark.before_release
@pytest.mark.parametrize("steps", ["[8, 9, 0, 1]", "[20 - life]"], ids=["counts anew", "resumes elsewhere"])
def test_steps_that_are_counted_per_epoch_do_not_end_a_job(make, steps):
    job = make("1", conf={**STEADY, "max_rounds_without_progress": 1})
    start(job, "a", HEAD + f"for step in {steps}: worker.progress(step)\nassert life == 3")
    job.expect_to_end_well()


@pytest.mark.before_release
def test_workers_get_the_notice_of_their_launcher_while_the_store_is_frozen(make):
    job = make("1", conf={**STEADY, "leave_notice": 600})
    node = start(job, "a", HEAD + "while not worker.notice(): time.sleep(0.02)\nworker.saved(wait=True)")
    wait_until_all_say(job, WATCHES)

    port = int(job.endpoint.rpartition(":")[2])
    (server,) = (p for p in psutil.Process().children() if any(c.laddr.port == port for c in p.net_connections()))

    server.suspend()
    try:
        node.signal(signal.SIGTERM)
        wait_until_all_say(job, "have saved their work")
    finally:
        server.resume()
