"""Jobs with nodes that hang, fail, are slow or must leave."""

from __future__ import annotations

import os
import signal
from functools import partial
from pathlib import Path

import pytest

from tests.jobs.launcher import Job, MakeJob, Node
from tests.jobs.own_addresses import HOSTS, STEADY, WATCHES, start
from tests.jobs.queries import (
    last_to_say,
    rdzv,
    rounds,
    steps_in,
    wait_for_history,
    wait_for_log,
    wait_for_world,
    wait_until_all_say,
)
from tests.jobs.snippets import HEAD, STALLS_SIX_TIMES
from tests.tiers import before_release

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.slow,
    pytest.mark.timeout(240),
    pytest.mark.parametrize(
        "job_over_any_store",
        ["redis", before_release("rdzv-c10d"), pytest.param("etcd-v3", marks=pytest.mark.exhaustive)],
        indirect=True,
    ),
]


@pytest.fixture
def make(job_over_any_store: MakeJob, end: Path) -> MakeJob:
    return partial(job_over_any_store, worker="resume", arguments=[f"--until={end}"], conf=STEADY)


def start_three(job: Job, *arguments: str, **environment: str) -> Node:
    """Start a, b and c. Only c gets the arguments, and is returned."""
    start(job, "a")
    start(job, "b")
    return start(job, "c", *arguments, **environment)


@pytest.mark.parametrize("fault", ["stopped", pytest.param("hangs", marks=pytest.mark.exhaustive)])
def test_a_hang_ends_and_costs_no_restart(make, end, fault):
    job = make("3", conf={**STEADY, "stall_timeout": 3})
    if fault == "stopped":
        bad = start_three(job)
        job.wait(lambda: all(steps_in(node, 0) > 3 for node in job.nodes.values()), "some steps")
        os.kill(*bad.worker_pids(), signal.SIGSTOP)
    else:
        bad = start_three(job, "--hang-at=5")

    job.wait(lambda: all(steps_in(node, 1) for node in job.nodes.values()), "steps in a new round")
    wait_until_all_say(job, "Round 1 has stalled (a hang)")
    wait_for_history(job, "rank 2 on 127.0.0.3 is " + ("stopped by a signal" if fault == "stopped" else "in main"))
    wait_for_history(job, "2 ranks wait in all_reduce (resume.py:")
    assert "in all_reduce\n" in job.nodes["a"].log()
    assert "Unable to shutdown" not in bad.log(), "torch has waited for the worker"
    end.touch()
    job.expect_to_end_well()


@pytest.mark.exhaustive
@pytest.mark.parametrize("check_interval", ["0.1", "5"])
def test_auto_ends_a_hang_after_half_a_minute(make, end, check_interval):
    """With the longer interval, all steps come before the launcher first checks its workers."""
    job = make("3", conf={**STEADY, "stall_timeout": "auto"}, environment={"PET_MONITOR_INTERVAL": check_interval})
    bad = start_three(job, "--hang-at=20")

    job.wait(lambda: steps_in(bad, 0) == 19, "the hang")
    job.wait(lambda: all(steps_in(node, 1) for node in job.nodes.values()), "steps in a new round")
    assert bad.progress("begun")[1]["at"] - bad.progress("step")[17]["at"] > 30
    wait_until_all_say(job, "the job stopped at step 20")
    end.touch()
    job.expect_to_end_well()


def test_a_node_that_fails_at_each_start_is_left_out(make, end):
    job = make("2:3", max_restarts=100, conf={**STEADY, "drain_bad_nodes": True})
    bad = start_three(job, "--broken")

    assert job.statuses("c") == {"c": 69}
    wait_for_world(job, 2, *"ab")
    assert bad.lives() == 3
    wait_until_all_say(job, "rank 2 exited with status 1 (RuntimeError in main at resume.py:")
    end.touch()
    job.expect_to_end_well(*"ab")


def test_a_job_that_keeps_hanging_swaps_a_member_with_its_spare_and_succeeds(make):
    conf = {**STEADY, "drain_bad_nodes": True, "stall_timeout": 1}
    job = make("2", worker="snippet", arguments=[HEAD + STALLS_SIX_TIMES], max_restarts=100, conf=conf)
    start(job, "a")
    start(job, "b")
    wait_until_all_say(job, "READY")
    wait_for_log(job, start(job, "c"), "is a spare")

    (job.folder / "spare-waits").touch()
    wait_for_history(job, "It swaps 127.0.0.2 with a spare")
    (job.folder / "may-end").touch()

    job.expect_to_end_well()
    assert [node.lives() for node in job.nodes.values()] == [7, 6, 1]
    wait_until_all_say(job, "WARNING Round 7 swaps 127.0.0.2 with a spare: 6 rounds in a row have failed; last, ")


def test_a_job_that_gets_nowhere_ends_on_all_nodes(make):
    job = make("2", max_restarts=100, conf={**STEADY, "drain_bad_nodes": True, "max_rounds_without_progress": 3})
    start(job, "a")
    start(job, "b", "--broken")

    assert job.statuses() == {"a": 70, "b": 70}, job.story()
    wait_until_all_say(job, "the next one begins in 2 s")
    wait_until_all_say(job, "3 rounds have failed without progress")
    wait_until_all_say(job, "the workers on 127.0.0.2 failed")


@pytest.mark.before_release
def test_a_failure_counts_although_its_node_comes_back_last(make):
    program = (
        "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('deaf', flush=True); time.sleep(600)"
    )
    conf = {**STEADY, "kill_timeout": 600}
    job = make("2", worker="snippet", arguments=[], workers_per_node=2, max_restarts=1, conf=conf)
    follower, bad = start(job, "a", "import time; time.sleep(600)"), start(job, "b", program)
    job.wait(lambda: follower.lives() == bad.log().count("deaf") == 2, "all workers")
    failing, slow_to_end = bad.worker_pids()

    os.kill(failing, signal.SIGKILL)
    job.wait(
        lambda: f"Run '{job.run_id}' has" in follower.log().partition("Restarting")[2], "the other node at the barrier"
    )
    os.kill(slow_to_end, signal.SIGKILL)
    wait_for_history(job, "the workers on 127.0.0.2 failed")


@pytest.mark.exhaustive
def test_a_slow_node_is_reported(make):
    job = make("2:3")
    start_three(job, "--work=0.3")
    job.wait(lambda: last_to_say(job, "127.0.0.3 is slow"), "the leader's verdict")
    wait_for_history(job, "3.0 times")


@pytest.mark.exhaustive
@pytest.mark.timeout(400)
def test_a_slow_node_is_left_out_after_three_minutes_if_the_user_asks_for_it(make, end):
    job = make("2:3", conf={**STEADY, "drain_stragglers": True})
    start_three(job, "--work=0.3")

    for _ in range(4):
        job.let_pass(43)
    assert job.nodes["a"].lives() == 1
    assert job.statuses("c") == {"c": 69}
    wait_for_world(job, 2, *"ab")
    end.touch()
    job.expect_to_end_well(*"ab")


@pytest.mark.parametrize(
    ("way", "status"), [("sigterm", 143), ("command", 69), pytest.param("drain", 69, marks=pytest.mark.exhaustive)]
)
def test_after_a_notice_no_step_is_lost(make, end, way, status):
    """The notice is longer than the test: the job goes on because all have saved."""
    preempted = end.with_name("preempted")
    job = make("2:3", conf={**STEADY, "leave_notice": 600})
    leaving = start_three(job, RDZV_NOTICE_COMMAND=f"test -e '{preempted}'")
    wait_for_world(job, 3, *"abc")
    wait_until_all_say(job, WATCHES)

    if way == "sigterm":
        leaving.signal(signal.SIGTERM)
    elif way == "command":
        preempted.touch()
    else:
        rdzv(job.endpoint, job.backend, "drain", job.run_id, HOSTS["c"], "--notice=600s", "--yes")
    wait_for_world(job, 2, *"ab")
    end.touch()

    assert job.statuses() == {"a": 0, "b": 0, "c": status}, job.story()
    steps = [line["step"] for line in job.nodes["a"].progress("step")]
    assert steps == list(range(1, len(steps) + 1))


@pytest.mark.parametrize("ended_by", ["time", pytest.param("second sigterm", marks=pytest.mark.exhaustive)])
def test_workers_that_never_save_do_not_hold_a_node(make, ended_by):
    job = make("1:2", worker="alone", conf={**STEADY, "leave_notice": 1 if ended_by == "time" else 600})
    start(job, "a")
    leaving = start(job, "b")
    wait_for_world(job, 2, *"ab")
    wait_until_all_say(job, WATCHES)

    leaving.signal(signal.SIGTERM)
    wait_until_all_say(job, "its launcher got SIGTERM")
    if ended_by == "second sigterm":
        job.let_pass(1.5)  # an earlier one counts as an echo of the first
        leaving.signal(signal.SIGTERM)
        job.statuses("b")
        rdzv(job.endpoint, job.backend, "restart", job.run_id, "--yes")  # or the other keeps its time
    wait_for_world(job, 1, "a")
    assert job.statuses("b") == {"b": 143}


def test_a_round_takes_whole_domains_and_a_spare_takes_the_rank_of_its_neighbour(make):
    job = make("4", worker="alone", conf={**STEADY, "placement": "domain", "segment": 2})
    for name, switch in zip("abcde", ["one", "two", "lonely", "one", "two"], strict=True):
        start(job, name, SLURM_TOPOLOGY_ADDR=f"root.{switch}.{name}")
    wait_for_world(job, 4, *"abde")
    assert [rounds(job.nodes[name])[-1][0] for name in "adbe"] == [0, 1, 2, 3]

    spare = start(job, "f", SLURM_TOPOLOGY_ADDR="root.two.f")
    job.wait(lambda: "spare" in spare.log(), "the spare")
    job.nodes["b"].kill()
    job.wait(lambda: [job.nodes[name].lives() for name in "adfe"] == [2, 2, 1, 2], "the next round")
    assert [rounds(job.nodes[name])[-1][0] for name in "adfe"] == [0, 1, 2, 3]
    assert job.nodes["c"].lives() == 0
