"""A job that would end drains the host to which its last failures point."""

from __future__ import annotations

from itertools import cycle

import pytest

from rdzv_engine.node.base.orders import WorkersEnded
from tests.engine.node.long_jobs import HOUR, README_OPTIONS, SLOW_START, LongJob
from tests.engine.node.worker_errors import BUG, NO_MEMORY, TIMEOUT, cuda, nccl, raised

RANGE = {"members": "abcd", "spares": "", "min_nodes": 1}
BAD_ADAPTER = nccl("unhandled system error; Last error: Call to ibv_modify_qp failed")
LAUNCH_FAILURE = cuda("unspecified launch failure")


# --- jobs that it saves --------------------------------------------------------------------------------------


@pytest.mark.parametrize("failure", [NO_MEMORY, BAD_ADAPTER], ids=["no memory", "an error of a victim"])
@pytest.mark.parametrize(
    ("settings", "failed_rounds", "ranks"),
    [
        pytest.param({}, 8, "acd", id="the default limit"),
        pytest.param({"max_restarts": 3}, 4, "acd", id="no restart left"),
        pytest.param({"max_restarts": 3, "spares": "x", "min_nodes": 4}, 4, "acdx", id="a spare"),
        pytest.param({"max_restarts": 12, **SLOW_START}, 13, "acd", id="a slow start"),
        pytest.param({"max_restarts": 2, "options": {"max_node_failures": 2}}, 3, "acd", id="max_node_failures"),
    ],
)
def test_an_unblamed_host_is_drained_only_when_the_job_would_end(settings, failed_rounds, ranks, failure):
    job = LongJob(**RANGE | settings)
    job.have_bad_hosts("b", failure)
    assert (job.drained, job.rounds) == (["b"], ["abcd"] * failed_rounds + [ranks])


def test_a_job_that_progresses_needs_only_one_restart():
    job = LongJob(max_restarts=1)
    for _ in range(2):
        job.crash_on("b", NO_MEMORY, trains=HOUR)
    assert (job.drained, job.ranks) == (["b"], "ax")


def test_a_lack_of_memory_on_another_host_does_not_hide_a_flaky_host():
    job = LongJob(max_restarts=1)
    for name, failure in [("b", LAUNCH_FAILURE), ("a", NO_MEMORY), ("b", LAUNCH_FAILURE)]:
        job.crash_on(name, failure, trains=HOUR)
    assert (job.drained, job.ranks) == (["b"], "ax")


def test_a_job_can_still_find_a_second_host_that_hangs():
    job = LongJob(**RANGE)
    job.have_bad_hosts("b")
    job.repeat(lambda: job.hang(behind="d"), while_member="d")
    assert (job.drained, job.ranks) == (["b", "d"], "ac")


# --- jobs that keep their hosts ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "failing", "failure", "rounds"),
    [
        pytest.param({"options": {}, "max_restarts": 3}, ["b"], NO_MEMORY, 4, id="no option"),
        pytest.param({"min_nodes": 4}, ["b"], NO_MEMORY, 8, id="too few nodes would remain"),
        pytest.param({"max_restarts": 0}, ["b"], NO_MEMORY, 1, id="no restarts"),
        pytest.param({"max_restarts": 2}, ["b"], NO_MEMORY, 3, id="few restarts"),
        pytest.param({"max_restarts": 2}, ["b"], BUG, 3, id="few restarts and a bug"),
        pytest.param({}, ["b", "c"], NO_MEMORY, 8, id="the error moves"),
        pytest.param({}, ["bc"], NO_MEMORY, 8, id="half of the hosts"),
        pytest.param({"members": "ab"}, ["a"], TIMEOUT, 8, id="the only peer of a hung host"),
        pytest.param({"members": "abcde"}, ["bd"], TIMEOUT, 8, id="the neighbours of a hung host"),
    ],
)
def test_a_job_ends_without_a_drain(settings, failing, failure, rounds):
    job = LongJob(**RANGE | settings)
    names = cycle(failing)
    job.repeat(lambda: job.crash_on(next(names), failure))
    assert (job.drained, len(job.rounds)) == ([], rounds)


def test_victims_of_a_hung_host_are_not_drained_if_one_aborts_and_one_raises():
    job = LongJob("abc", spares="", min_nodes=1)
    lost_peer = nccl("remote process exited or there was a network error")

    while not job.has_ended:
        job.nodes["b"].tell(WorkersEnded(failure=lost_peer, allowed=100, step=None))
        job.crash_on("a", TIMEOUT)
        assert job.drained == []


def test_a_bug_at_one_step_drains_no_host_with_few_restarts_although_each_round_takes_hours():
    job = LongJob(max_restarts=1)
    job.repeat(lambda: job.crash_on(job.ranks[0], BUG, trains=2 * HOUR, step=7000))
    assert (job.drained, len(job.rounds)) == ([], 2)


def test_an_unblamed_error_does_not_keep_an_earlier_drain_from_expiring():
    """Such a drain would protect the next bad host with the same rank and error."""
    job = LongJob(spares="xy")
    job.have_bad_hosts("b", LAUNCH_FAILURE)

    job.wait(HOUR - 300)
    job.crash_on("x", NO_MEMORY, step=None)
    job.crash_on("x", NO_MEMORY, step=5)
    job.crash_on("x", NO_MEMORY, step=5)
    job.crash_on("x", LAUNCH_FAILURE, trains=600)
    job.have_bad_hosts("x", LAUNCH_FAILURE)

    assert job.drained == ["b", "x"]


# --- its price -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("settings", [{}, {"max_restarts": 3}, {"max_restarts": 3, **SLOW_START}], ids=str)
def test_a_script_that_runs_out_of_memory_on_rank_0_loses_one_host_and_ends_with_its_error(settings):
    job = LongJob(**RANGE | settings)
    other_text = raised("OutOfMemoryError: CUDA out of memory. Tried to allocate 1.50 GiB.")

    job.have_bad_hosts("a", NO_MEMORY)
    job.repeat(lambda: job.crash_on(job.ranks[0], other_text))

    assert job.drained == ["a"]
    assert "OutOfMemoryError: CUDA out of memory" in job.cluster.register.closed.reason


def test_an_error_that_returns_hours_later_on_another_rank_costs_no_second_host():
    job = LongJob(**RANGE, max_restarts=1)
    for name in "aadd":
        job.crash_on(name, NO_MEMORY, trains=2 * HOUR)
    assert (job.drained, job.has_ended) == (["a"], True)


def test_a_script_with_two_errors_that_count_against_no_host_loses_only_one_host():
    job = LongJob(**RANGE, max_restarts=3)
    failures = cycle([NO_MEMORY] * 4 + [cuda("device-side assert triggered")] * 4)
    job.repeat(lambda: job.crash_on(job.ranks[0], next(failures), trains=2 * HOUR))
    assert job.drained == ["a"]


@pytest.mark.parametrize(("limit", "max_restarts", "drained"), [(5, 100, []), (4, 3, []), (5, 3, ["a"])])
def test_a_limit_that_the_user_has_set_is_not_extended(limit, max_restarts, drained):
    job = LongJob(**RANGE, max_restarts=max_restarts, options=README_OPTIONS | {"max_rounds_without_progress": limit})
    job.repeat(lambda: job.crash_on(job.ranks[0], NO_MEMORY))
    assert (job.drained, len(job.rounds)) == (drained, limit)
