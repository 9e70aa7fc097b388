"""A job drains only so many hosts until it has progressed for certain. A scheduler replaces each drained host."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from string import ascii_letters

import pytest

from rdzv_core.events import NodeFailed
from rdzv_engine.machine.faults.drain_limit import most_drains
from rdzv_engine.machine.state.report import WorkerFailure
from rdzv_engine.machine.state.rules import Rules
from tests.engine.node.long_jobs import HOUR, README_OPTIONS, LongJob
from tests.engine.node.worker_errors import ECC, raised

LIMIT = "the limit of 10 drains without progress is reached, so the program is the likely cause"
FIRST_FAILURE_DRAINS = README_OPTIONS | {"max_node_failures": 1}
NAMES = ascii_letters[26:] + ascii_letters[:26]
"""In the order of their ranks."""


class ReplacedJob(LongJob):
    """Two members and a spare. By default, its script reports no steps, and each round counts as progress."""

    def __init__(self, **settings) -> None:
        defaults = {"options": FIRST_FAILURE_DRAINS, "max_restarts": 3, "start": 180, "reports_steps": False}
        super().__init__(NAMES[:2], NAMES[2], **defaults | settings)
        self._numbers = count()
        self._losses = 0

    def new_error(self) -> WorkerFailure:
        """An error with a random file name. The engine ignores digits when it compares errors."""
        name = "x" * next(self._numbers)
        return raised(f"FileNotFoundError: No such file or directory: 'out/tmp{name}'")

    def fail_on_rank_0(self, rounds: int, error: Callable[[], WorkerFailure] | None = None, **how) -> None:
        for _ in range(rounds):
            if self.has_ended:
                return
            self.crash_on(self.ranks[0], (error or self.new_error)(), **how)
            self.replace_drained()

    def lose_rank_1(self) -> None:
        self.lose(self.ranks[1])
        self._losses += 1
        self.replace_drained()

    def replace_drained(self) -> None:
        while len(self.nodes) - len(self.drained) - self._losses < 3:
            self.add(NAMES[len(self.nodes)])


@pytest.mark.parametrize(("max_nodes", "limit"), [(2, 10), (19, 10), (20, 20), (209, 20), (210, 21), (1000, 100)])
def test_the_limit_grows_with_the_maximum_size(max_nodes, limit):
    assert most_drains(Rules(min_nodes=1, max_nodes=max_nodes, keep_alive_interval=5, ttl=15)) == limit


def test_a_bug_with_a_random_text_drains_ten_hosts_and_ends_with_its_error():
    job = ReplacedJob()
    job.fail_on_rank_0(30)

    reason = job.cluster.register.closed.reason
    assert len(job.drained) == 10
    assert reason.startswith(f"{LIMIT}: the workers on host-K failed: FileNotFoundError")
    assert reason.endswith("; no restart was left")


def test_only_the_first_failure_after_the_last_drain_reports_the_limit():
    job = ReplacedJob()
    job.fail_on_rank_0(13)
    assert [event.round for event in job.events(NodeFailed) if LIMIT in event.reason] == [11]


def test_a_job_that_gives_up_at_the_limit_says_so_once():
    job = ReplacedJob(max_restarts=100, options=FIRST_FAILURE_DRAINS | {"max_rounds_without_progress": 3})
    job.fail_on_rank_0(10)

    job._start = 5  # from now on, no round counts as progress
    for name in job.ranks + job.ranks[0]:
        job.crash_on(name, job.new_error())

    reason = job.cluster.register.closed.reason
    assert (len(job.drained), reason.count(LIMIT)) == (10, 1)
    assert "3 rounds have failed without progress" in reason


def test_steps_that_each_round_repeats_do_not_lift_the_limit():
    job = ReplacedJob()
    for rank in (0, 1) * 6:
        job.crash_on(job.ranks[rank], job.new_error(), step=40)
        job.replace_drained()
    assert len(job.drained) == 10


def test_the_time_of_a_hang_does_not_lift_the_limit():
    job = ReplacedJob(options=FIRST_FAILURE_DRAINS | {"failure_window": 400})  # a hang takes 480 s, and moves for 180 s
    job.fail_on_rank_0(10)
    job.hang()
    job.fail_on_rank_0(1)
    assert len(job.drained) == 10


def test_an_hour_of_failed_rounds_does_not_lift_the_limit():
    job = ReplacedJob(max_restarts=100)
    job.fail_on_rank_0(10)
    job.fail_on_rank_0(4, trains=25 * 60)
    assert (len(job.drained), job.has_ended) == (10, False)


# --- jobs with many hosts that are really bad ----------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "how"),
    [
        pytest.param({"reports_steps": True}, {"trains": 10}, id="a new step in each round"),
        pytest.param({}, {"trains": HOUR}, id="rounds of an hour"),
    ],
)
def test_a_job_that_progresses_drains_any_number_of_hosts(settings, how):
    job = ReplacedJob(**settings)
    job.fail_on_rank_0(12, **how)
    assert (len(job.drained), job.has_ended) == (12, False)


def test_a_long_round_after_the_limit_allows_drains_again():
    job = ReplacedJob()
    job.fail_on_rank_0(11)

    job.wait(HOUR)
    job.restart_by_hand()
    job.fail_on_rank_0(1)

    assert len(job.drained) == 11
    assert not job.cluster.register.ledger.has_hit_drain_limit


@pytest.mark.parametrize("interrupt", [ReplacedJob.restart_by_hand, ReplacedJob.lose_rank_1])
@pytest.mark.parametrize(("rounds", "drains"), [(1, 10), (3, 11)])
def test_short_healthy_rounds_allow_drains_again_after_an_hour_in_all(interrupt, rounds, drains):
    job = ReplacedJob()
    job.fail_on_rank_0(10)

    for _ in range(rounds):
        job.wait(25 * 60)
        interrupt(job)
    job.fail_on_rank_0(1)

    assert len(job.drained) == drains


def test_drains_for_gpu_faults_neither_count_nor_stop_at_the_limit():
    job = ReplacedJob()
    job.fail_on_rank_0(2, lambda: ECC)
    job.fail_on_rank_0(11)
    assert len(job.drained) == 12

    job.fail_on_rank_0(1, lambda: ECC)
    assert len(job.drained) == 13


def test_a_failure_of_all_hosts_after_ten_drains_does_not_blame_the_program():
    job = ReplacedJob(max_restarts=1)
    job.fail_on_rank_0(10)
    job.have_outage(rounds=2)
    assert LIMIT not in job.cluster.register.closed.reason
