"""What torchrun's nodes must live through over any store; what only one store can go through is told beside it."""

from __future__ import annotations

import re
import signal
import uuid

import pytest

from tests.jobs.launcher import CONF, FEWER_AT_FIRST, MakeJob
from tests.jobs.queries import first_but_the_host, host, leader, others, rounds, wait_for_world
from tests.jobs.scenarios import three_at_work
from tests.tiers import before_release

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(240)]
only_redis_in_ci = pytest.mark.parametrize(
    "job_over_any_store", ["redis", before_release("etcd-v3"), before_release("rdzv-c10d")], indirect=True
)


@pytest.fixture
def make(job_over_any_store: MakeJob) -> MakeJob:
    return job_over_any_store


def test_one_failed_worker_restarts_all_and_the_job_ends_well(make):
    """The restart on which torch's own c10d may hang."""
    job = make("2", max_restarts=1, arguments=["--steps=10"])
    job.start("a")
    job.start("b", "--fail-at=3")

    job.expect_to_end_well()
    for node in job.nodes.values():
        assert [line["old_keys"] for line in node.progress("connected")] == [False, False], "a fresh store per round"
        assert [world for _, world in rounds(node)] == [2, 2]


@pytest.mark.before_release
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_survivors_of_a_stopped_launcher_go_on_without_a_restart(make, end, number):
    """It says that it leaves: the TTL is longer than the test. And nobody closes the run."""
    job = three_at_work(make, worker="alone", conf={**CONF, "keep_alive_interval": 100}, arguments=[f"--until={end}"])
    victim = first_but_the_host(job)
    survivors = others(job, victim)

    victim.signal(number)
    wait_for_world(job, 2, *survivors)
    assert [len(rounds(job.nodes[name])) for name in survivors] == [2, 2], "one round more, and no other"

    end.touch()
    job.expect_to_end_well(*survivors)
    assert job.statuses()[victim.name] == 1
    assert "The job has ended" not in victim.log()
    assert victim.log().rstrip().endswith(f"got signal: {number}")
    assert "in launch_agent" not in victim.log(), "torch's traceback"


@pytest.mark.parametrize("found_by", ["connection", "ttl"])
def test_survivors_of_a_killed_launcher_re_form(make, end, found_by):
    """No worker notices anything: only the rendezvous can tell the survivors.

    It is the leader that is killed, if it does not host the store. Where connections tell, no TTL ends during the test.
    """
    conf = {"keep_alive_interval": 100} if found_by == "connection" else {"peer_connections": False}
    job = three_at_work(
        make, worker="alone", conf={**CONF, **conf}, arguments=[f"--until={end}"], environment={"LOGLEVEL": "DEBUG"}
    )
    victim = next(node for node in (leader(job), *job.nodes.values()) if node is not host(job))
    survivors = others(job, victim)

    victim.signal(signal.SIGKILL)
    wait_for_world(job, 2, *survivors)

    end.touch()
    job.expect_to_end_well(*survivors)


@only_redis_in_ci
def test_a_launcher_that_is_stopped_for_half_a_ttl_disturbs_nobody(make, end):
    job = three_at_work(make, worker="alone", conf={**CONF, "keep_alive_interval": 5}, arguments=[f"--until={end}"])
    stopped = first_but_the_host(job)
    stopped.signal(signal.SIGSTOP)
    job.let_pass(7.5)
    stopped.signal(signal.SIGCONT)
    job.let_pass(1.0)
    end.touch()
    job.expect_to_end_well()
    assert [len(rounds(node)) for node in job.nodes.values()] == [1, 1, 1]


@only_redis_in_ci
def test_a_spare_is_promoted_when_a_member_dies_and_ends_well_if_never_needed(make, end):
    """Two come too many; one of them is needed, and it is the one that came first.

    A store that lives in a launcher lives in the one that is started first, and stays.
    """
    job = make("2", worker="alone", arguments=[f"--until={end}"])
    job.start("a")
    job.wait(lambda: "joins run" in job.nodes["a"].log(), "the first at the barrier")
    job.start("b")
    wait_for_world(job, 2, "a", "b")
    for name in ("spare", "never-needed"):
        job.start(name)
        job.wait(lambda name=name: "is a spare" in job.nodes[name].log(), f"{name} as a spare")

    job.nodes["b"].kill()
    wait_for_world(job, 2, "a", "spare")

    end.touch()
    job.expect_to_end_well("a", "spare", "never-needed")
    assert rounds(job.nodes["never-needed"]) == []
    assert "Traceback" not in job.nodes["never-needed"].log()


@only_redis_in_ci
def test_a_job_without_restarts_grows(make, end):
    """Its workers would fail if one launcher stopped its own before the other."""
    job = make("2:3", max_restarts=0, conf=FEWER_AT_FIRST, arguments=[f"--until={end}"])
    job.start("a")
    job.start("b")
    wait_for_world(job, 2, *"ab")
    job.start("c")
    wait_for_world(job, 3, *"abc")
    end.touch()
    job.expect_to_end_well()


@pytest.mark.before_release
def test_nodes_that_were_all_killed_meet_again_at_once(make, end):
    """The TTL is longer than the test: the kernel tells that their processes have died."""
    settings = {"run_id": f"again-{uuid.uuid4().hex[:8]}", "conf": {**CONF, "keep_alive_interval": 100}}
    killed = make("2", worker="alone", arguments=[f"--until={end}"], **settings)
    again = make("2", worker="alone", arguments=["--steps=3"], **settings)

    for name in "ab":
        killed.start(name)
    wait_for_world(killed, 2, *"ab")

    for node in killed.nodes.values():
        node.kill()

    for name in "ab":
        again.start(name)
    again.expect_to_end_well()


@pytest.mark.before_release
@only_redis_in_ci
def test_launchers_in_a_loop_are_never_refused_and_the_job_ends_well(make):
    """As with ``until torchrun ...; do sleep 1; done`` on two nodes, whose script fails five times."""
    job = make("2", worker="alone")
    attempts = {"a": 0, "b": 0}

    def start(name: str) -> None:
        attempts[name] += 1
        job.start(f"{name}{attempts[name]}", "--fail-at=3" if attempts[name] <= 5 else "--steps=10")

    def all_well() -> bool:
        for name, number in attempts.items():
            if job.nodes[f"{name}{number}"].process.poll():
                start(name)
        return all(job.nodes[f"{name}{number}"].process.poll() == 0 for name, number in attempts.items())

    start("a")
    start("b")
    job.wait(all_well, "the good end of both")
    assert attempts == {"a": 6, "b": 6}
    # A worker may be stopped before its first line, because the other has failed.
    in_a_round = ["Round 1 begins" in node.log() for node in job.nodes.values()]
    assert all(in_a_round), "a launcher was refused"


@only_redis_in_ci
def test_when_a_worker_fails_for_good_the_launchers_of_workers_that_hang_end_with_the_reason(make):
    job = make("3", worker="alone", conf={**CONF, "exit_timeout": 1})
    for name in "abc":
        job.start(name, *(["--fail-at=50"] if name == "a" else []))

    assert job.statuses() == {"a": 1, "b": 1, "c": 1}
    for node in job.nodes.values():
        (error,) = re.findall(r"^\[rdzv\] .* ERROR .*", node.log(), re.MULTILINE)
        assert re.search(
            r"ERROR Failed: the workers on 127.0.0.1 failed: rank \d exited with status 1; no restart", error
        )
        assert node.log().splitlines()[-1] == error


@pytest.mark.before_release
@only_redis_in_ci
def test_an_error_that_ends_the_launcher_is_printed_once(make):
    job = make("2", conf={**CONF, "join_timeout": 1})
    node = job.start("a")
    assert job.statuses() == {"a": 1}
    assert len(re.findall(r"did not complete in \d+ s: waiting: 1 of at least 2 nodes", node.log())) == 1
    assert "Traceback" not in node.log()
