"""Real launchers tell the truth about their job: status 0 means that it has finished."""

from __future__ import annotations

import os
import signal

import pytest

from tests.jobs.launcher import CONF, Job, MakeJob, Node
from tests.jobs.queries import host, rdzv

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.slow,
    pytest.mark.timeout(240),
    pytest.mark.parametrize(
        "job_over_any_store",
        ["redis", *(pytest.param(name, marks=pytest.mark.exhaustive) for name in ("rdzv-c10d", "etcd-v3"))],
        indirect=True,
    ),
]

STEADY = {**CONF, "keep_alive_interval": 5}


@pytest.fixture
def run(job_over_any_store: MakeJob):
    """Start a job with a node for each name, in order of rank. The first one hosts the store, if a node does."""

    def start(nnodes: str, names: str, conf: dict | None = None, **settings) -> tuple[Job, ...]:
        job = job_over_any_store(nnodes, worker="obedient", conf=STEADY | (conf or {}), **settings)
        for number, name in enumerate(names, 1):
            job.local_addr = f"127.0.0.{number}"
            job.start(name)
            job.wait(lambda: job.backend != "rdzv-c10d" or nnodes == "1" or host(job), "the store")
        job.wait(lambda: all(node.progress("ready") for node in job.nodes.values()), "all workers")
        return job, *job.nodes.values()

    return start


def ends(node: Node, status: int = 0) -> None:
    (node.folder / "exit").write_text(str(status))


def says(job: Job, node: Node, words: str) -> None:
    job.wait(lambda: words in node.log(), f"'{words}' on {node.name}")


def finishes_first(job: Job, node: Node) -> None:
    ends(node)
    says(job, node, "has finished, and waits")


@pytest.mark.parametrize("last", [0, 1])
def test_a_launcher_that_is_done_and_a_spare_exit_with_the_outcome_of_the_last_save(run, last):
    job, a, b = run("2", "ab", {"last_call_timeout": 1})
    says(job, job.start("s"), "spare")
    finishes_first(job, b)
    assert "not finished: 127.0.0.1 (rank 0)" in b.log()
    ends(a, last)
    assert set(job.statuses().values()) == {last}, job.story()
    for node in job.nodes.values():
        cause = "ERROR Failed: the workers on 127.0.0.1 failed: rank 0 exited with status 1"
        assert (cause in node.log().splitlines()[-1]) == bool(last)


@pytest.mark.parametrize("nnodes", ["1:2", "2"])
def test_a_launcher_that_is_done_restarts_when_the_last_save_fails(run, nnodes):
    job, a, b = run(nnodes, "ab", max_restarts=1)
    finishes_first(job, a)
    ends(b, 1)
    job.wait(lambda: a.lives() == b.lives() == 2, "a second round")
    ends(a), ends(b)
    job.expect_to_end_well()
    assert [life["world"] for life in b.progress("begun")] == [2, 2]


@pytest.mark.before_release
def test_a_launcher_that_is_done_restarts_without_a_lost_member(run):
    job, a, b = run("1:2", "ab")
    finishes_first(job, a)
    b.kill()
    job.wait(lambda: a.lives() == 2, "a second round")
    ends(a)
    job.expect_to_end_well("a")


def test_a_lost_member_has_not_finished(run):
    job, a, b = run("1:2", "ab", {"restart_on_node_loss": "never"})
    finishes_first(job, a)
    b.kill()
    assert job.statuses("a") == {"a": 1}
    assert "lost: 127.0.0.2 (rank 1); 1 of 2 members of round 1 have finished" in a.log()


@pytest.mark.before_release
def test_a_node_that_leaves_early_disturbs_nobody_and_rank_0_stays(run):
    job, a, b, c = run("3", "abc", {"finish_timeout": 0})
    ends(a), ends(b)
    assert job.statuses("b") == {"b": 75}
    says(job, a, "this node stays")
    ends(c)
    assert job.statuses() == {"a": 0, "b": 75, "c": 0}
    assert c.lives() == 1


def test_workers_that_exit_with_0_at_a_notice_restart_on_the_nodes_that_stay(run):
    job, a, b = run("1:2", "ab", {"leave_notice": 600})
    says(job, b, "SIGTERM gives the workers")
    for pid in (b.process.pid, *b.worker_pids(), b.process.pid):
        os.kill(pid, signal.SIGTERM)
    assert job.statuses("b") == {"b": 143}
    job.wait(lambda: a.lives() == 2, "a second round")
    ends(a)
    job.expect_to_end_well("a")


@pytest.mark.before_release
@pytest.mark.parametrize(("notice", "status"), [(600, 0), (0.1, 143)])
def test_after_sigterm_a_launcher_that_is_done_waits_for_as_long_as_its_notice(run, notice, status):
    job, a, b = run("2", "ab", {"leave_notice": notice})
    finishes_first(job, b)
    b.signal(signal.SIGTERM)
    if status:
        job.statuses("b")
    ends(a)
    assert job.statuses() == {"a": 0, "b": status}, job.story()
    assert a.lives() == 1


@pytest.mark.before_release
def test_sigterm_with_leave_notice_gives_143_also_between_rounds(run):
    job, a, b = run("2", "ab", {"leave_notice": 600, "exit_timeout": 0}, max_restarts=1)
    b.kill()
    job.wait(lambda: "needs a replacement" in a.log(), "its next join")
    a.signal(signal.SIGTERM)
    assert job.statuses("a") == {"a": 143}


def test_a_job_that_was_killed_in_its_last_save_starts_again(run):
    job, a, b = run("2", "ab", {"keep_alive_interval": 2})
    finishes_first(job, a)
    for number in (signal.SIGSTOP, signal.SIGKILL):  # neither sees the other die
        a.signal(number), b.signal(number)
    a.kill(), b.kill()
    job.local_addr = "127.0.0.1"
    ends(job.start("c")), ends(job.start("d"))
    job.expect_to_end_well("c", "d")
    assert job.nodes["c"].progress("exits")


def test_a_run_that_is_closed_by_hand_has_a_status_of_its_own(run):
    job, a, _ = run("2", "ab")
    finishes_first(job, a)
    rdzv(job.endpoint, job.backend, "close", job.run_id, "--yes")
    assert job.statuses() == {"a": 71, "b": 71}


@pytest.mark.before_release
def test_a_second_job_with_the_default_id_is_refused_and_a_spare_is_not(run):
    job, a = run("1", "a", run_id="none")
    spare, other = job.start("spare"), job.start("other", "--another-experiment")
    assert job.statuses("other") == {"other": 1}
    assert "Give each job its own --rdzv-id" in other.log()
    says(job, spare, "If this is a separate job")
    ends(a)
    job.expect_to_end_well("a", "spare")
    assert "which has ended without it" in spare.log()


@pytest.mark.before_release
def test_a_spare_whose_command_no_member_has_run_does_not_exit_with_0(run):
    job, a = run("1", "a")
    spare, other = job.start("spare"), job.start("other", "--another-experiment")
    says(job, other, "have a different command")
    says(job, spare, "is a spare")
    ends(a)
    assert job.statuses() == {"a": 0, "spare": 0, "other": 1}
    assert "this node's program has not run" in other.log()
    assert "different command" not in spare.log()


@pytest.mark.before_release
def test_a_spare_with_another_command_may_be_needed(run):
    job, a = run("1", "a")
    other = job.start("other", "--its-own-argument")
    says(job, other, "have a different command")
    a.kill()
    job.wait(lambda: other.progress("ready"), "its worker")
    ends(other)
    job.expect_to_end_well("other")


@pytest.mark.before_release
def test_a_spare_may_differ_if_the_members_do(job_over_any_store: MakeJob):
    job = job_over_any_store("2", worker="obedient", conf=STEADY)
    a, b = (job.start(name, f"--shard={name}") for name in "ab")
    job.wait(lambda: a.progress("ready") and b.progress("ready"), "all workers")
    says(job, spare := job.start("spare", "--shard=spare"), "is a spare")
    ends(a), ends(b)
    job.expect_to_end_well()
    assert "different command" not in spare.log()
