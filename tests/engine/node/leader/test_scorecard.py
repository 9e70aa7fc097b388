"""The scorecard only models its launchers. Its jobs must go as those of real sessions do."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from benchmarks.recovery.scorecard import Result, print_comparison, summarize
from benchmarks.support.scorecard.engine_job import EngineJob
from benchmarks.support.scorecard.faults import BadHost
from benchmarks.support.scorecard.job import Score, Setup
from tests.engine.node.bad_hosts import BLAMED, DEFECTS
from tests.engine.node.long_jobs import HOUR, LongJob

WITH_SPARE = Setup(
    seed=1,
    min_nodes=4,
    max_nodes=4,
    spares=1,
    max_restarts=100,
    has_long_job_options=True,
    steps=2 * HOUR,
    start_seconds=20,
    reports_steps=True,
    do_peers_fail=False,
    gets_replacements=False,
)
SETUPS = {
    "a spare": WITH_SPARE,
    "a slow start": replace(WITH_SPARE, start_seconds=180, reports_steps=False),
    "three restarts": replace(WITH_SPARE, max_restarts=3),
    "one restart": replace(WITH_SPARE, max_restarts=1),
    "a range": replace(WITH_SPARE, min_nodes=2, spares=0),
    "no room": replace(WITH_SPARE, spares=0),
}


@pytest.mark.parametrize("setup", SETUPS.values(), ids=SETUPS)
@pytest.mark.parametrize("kind", ["missing device", "hang in the driver", "leftover process", "lost GPU", "no CUDA"])
def test_a_modelled_job_has_the_rounds_drains_and_outcome_of_real_sessions(kind, setup):
    defect = DEFECTS[kind]
    real = LongJob(
        "abcd",
        spares="x" * setup.spares,
        min_nodes=setup.min_nodes,
        max_restarts=setup.max_restarts,
        start=setup.start_seconds,
        reports_steps=setup.reports_steps,
    )
    bad_host = BadHost(Random(1), step=HOUR // 2 if defect.first else 0, defect=defect, place=0.5)
    modelled = EngineJob(setup, [bad_host], hosts="abcdx")

    real.have_defect("c", defect)
    score = modelled.play()

    assert ["".join(hosts) for hosts in modelled.rounds] == real.rounds
    assert modelled.drained == real.drained
    assert score.has_finished == (not real.has_ended)


def test_a_job_of_24_nodes_outlives_ten_bad_hosts_although_replacements_return_to_their_machines():
    setup = replace(WITH_SPARE, seed=21, min_nodes=24, max_nodes=24, spares=2, gets_replacements=True)
    random = Random(setup.seed)
    defects = random.choices(list(BLAMED.values()), k=10)
    job = EngineJob(setup, [BadHost(random, HOUR, defect, place=random.random()) for defect in defects])

    score = job.play()

    assert (score.has_finished, score.healthy_drained) == (True, 0)
    assert len(job.drained) > 10


def result(*, has_finished: bool, can_finish: bool = True, seed: int = 0) -> Result:
    score = Score(has_finished=has_finished, healthy_drained=1)
    return Result(family="any", setup=replace(WITH_SPARE, seed=seed), score=score, best=Score(has_finished=can_finish))


def test_drained_healthy_hosts_count_in_finished_ended_and_hopeless_jobs():
    results = [result(has_finished=True), result(has_finished=False), result(has_finished=False, can_finish=False)]

    summary = summarize(results, results)

    assert (summary["possible"], summary["ended"], summary["drained"]) == (2, 1, 3)


def test_a_comparison_names_each_job_that_no_longer_finishes(capsys):
    before = [result(seed=seed, has_finished=seed != 7) for seed in (7, 8, 9)]
    after = [result(seed=seed, has_finished=seed != 8) for seed in (7, 8, 9)]

    print_comparison(before, after)

    assert capsys.readouterr().out == "Jobs that now finish: 1\nSeeds of the jobs that no longer finish: 8\n"
