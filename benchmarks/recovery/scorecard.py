"""Scores the rules for drains, swaps and giving up, on thousands of modelled jobs with random faults.

Each job is played twice: under the real decide(), and under an oracle that knows all faults.
The frequencies of the faults are assumptions, so trust the rows more than the total.

possible    jobs that the oracle finishes
ended       possible jobs that we do not finish
drained     healthy hosts that we drain, in all jobs
most        the same, in the worst job
lost s      mean seconds more than the oracle, of the possible jobs that we finish
moves       how often rank 0 moves away from a healthy host in those jobs
hopeless s  geometric mean of the seconds from the last new step to the end, of the jobs that nobody finishes

The rows below "all" are not a part of it. With --against, the last three columns count only the jobs that have the
same outcome before and after.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, geometric_mean

import msgspec

from benchmarks.support.scorecard.engine_job import EngineJob
from benchmarks.support.scorecard.job import Score, Setup
from benchmarks.support.scorecard.oracle_job import OracleJob
from benchmarks.support.scorecard.population import EXTRA_FAMILIES, FAMILIES, draw


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    family: str
    setup: Setup
    score: Score
    best: Score
    """The oracle's score."""


GROUPINGS: dict[str, Callable[[Result], str]] = {
    "family": lambda job: job.family,
    "options": lambda job: "drain_bad_nodes" if job.setup.has_long_job_options else "no option",
    "restarts": lambda job: f"{job.setup.max_restarts:3} restarts",
    "spares": lambda job: "a range" if job.setup.min_nodes < job.setup.max_nodes else f"spares: {job.setup.spares}",
    "size": lambda job: f"{job.setup.max_nodes:2} members",
    "steps": lambda job: "reports steps" if job.setup.reports_steps else "reports no steps",
    "start": lambda job: f"starts in {job.setup.start_seconds:3} s",
    "scheduler": lambda job: "replacements" if job.setup.gets_replacements else "no replacements",
}
"""Each function returns the title of a job's row."""


def play(seed: int, family: str | None = None) -> Result:
    family, setup, faults = draw(seed, family)
    score = EngineJob(setup, faults).play()
    best = OracleJob(setup, draw(seed, family).faults).play()
    return Result(family=family, setup=setup, score=score, best=best)


def play_all(first: int, jobs: int) -> list[Result]:
    """Play these seeds, and then as many jobs of each extra family as each other family has."""
    results = [play(seed) for seed in range(first, first + jobs)]
    for family in EXTRA_FAMILIES:
        results += [play(seed, family) for seed in range(first, first + jobs // len(FAMILIES))]
    return results


def summarize(jobs: Sequence[Result], other_policy: Sequence[Result]) -> dict[str, int]:
    """Return the figures of one row, by column. ``other_policy`` has the results of the same seeds."""
    possible = [job for job in jobs if job.best.has_finished]

    # A policy that saves a difficult job must not look slower for it.
    pairs = zip(jobs, other_policy, strict=True)
    comparable = [job for job, other in pairs if job.score.has_finished == other.score.has_finished]
    finished = [job for job in comparable if job.best.has_finished and job.score.has_finished]
    hopeless = [job for job in comparable if not job.best.has_finished and not job.score.has_finished]

    lost_seconds = [job.score.seconds - job.best.seconds for job in finished]
    hopeless_seconds = [max(1, job.score.seconds_since_progress) for job in hopeless]  # a 0 has no logarithm
    return {
        "possible": len(possible),
        "ended": len([job for job in possible if not job.score.has_finished]),
        "drained": sum(job.score.healthy_drained for job in jobs),
        "most": max((job.score.healthy_drained for job in jobs), default=0),
        "lost s": round(fmean(lost_seconds)) if finished else 0,
        "moves": sum(job.score.moves_of_rank_0 for job in finished),
        "hopeless s": round(geometric_mean(hopeless_seconds)) if hopeless else 0,
    }


def print_table(before: Sequence[Result], after: Sequence[Result], groupings: Sequence[str]) -> None:
    _print_cells("", list(summarize([], [])))

    usual_before, usual_after = _of_families(before, FAMILIES), _of_families(after, FAMILIES)
    for grouping in groupings:
        _print_rows(GROUPINGS[grouping], usual_before, usual_after)
        print()
    _print_row("all", usual_before, usual_after)
    _print_rows(GROUPINGS["family"], _of_families(before, EXTRA_FAMILIES), _of_families(after, EXTRA_FAMILIES))


def _of_families(jobs: Sequence[Result], families: Container[str]) -> list[Result]:
    return [job for job in jobs if job.family in families]


def _print_rows(title_of: Callable[[Result], str], before: Sequence[Result], after: Sequence[Result]) -> None:
    for title in sorted({title_of(job) for job in after}):
        old = [job for job in before if title_of(job) == title]
        new = [job for job in after if title_of(job) == title]
        _print_row(title, old, new)


def _print_row(title: str, before: Sequence[Result], after: Sequence[Result]) -> None:
    figures = zip(summarize(before, after).values(), summarize(after, before).values(), strict=True)
    _print_cells(title, [str(new) if old == new else f"{old} -> {new}" for old, new in figures])


def _print_cells(title: str, cells: Sequence[str]) -> None:
    print(f"{title:26}" + "".join(f"{cell:>15}" for cell in cells))


def print_comparison(before: Sequence[Result], after: Sequence[Result]) -> None:
    finished_before = {job.setup.seed for job in before if job.score.has_finished}
    finished_after = {job.setup.seed for job in after if job.score.has_finished}
    harmed = " ".join(str(seed) for seed in sorted(finished_before - finished_after))

    print(f"Jobs that now finish: {len(finished_after - finished_before)}")
    print(f"Seeds of the jobs that no longer finish: {harmed or 'none'}")


def print_story(seed: int, family: str | None) -> None:
    family, setup, faults = draw(seed, family)
    job = EngineJob(setup, faults)
    outcome = "The job finishes." if job.play().has_finished else "The job does not finish."
    print(family, setup, *job.log, outcome, sep="\n")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--first", type=int, default=0, metavar="SEED", help="the first seed")
    parser.add_argument("--jobs", type=int, default=4200, help="how many seeds to play")
    parser.add_argument("--by", nargs="*", choices=GROUPINGS, default=["family", "options", "spares"], help="the rows")
    parser.add_argument("--save", type=Path, metavar="FILE", help="write the result of each job into this file")
    parser.add_argument("--against", type=Path, metavar="FILE", help="play the seeds of an earlier --save, and compare")
    parser.add_argument("--story", type=int, metavar="SEED", help="only print the rounds of this job")
    parser.add_argument("--family", choices=EXTRA_FAMILIES, help="with --story: the job of this extra family")
    arguments = parser.parse_args()
    if arguments.family and arguments.story is None:
        parser.error("--family needs --story")

    if arguments.story is not None:
        print_story(arguments.story, arguments.family)
        return

    if arguments.against:
        before = msgspec.json.decode(arguments.against.read_bytes(), type=list[Result])
        results = [play(job.setup.seed, job.family) for job in before]
        print_table(before, results, arguments.by)
        print_comparison(before, results)
    else:
        results = play_all(arguments.first, arguments.jobs)
        print_table(results, results, arguments.by)

    if arguments.save:
        arguments.save.write_bytes(msgspec.json.encode(results))


if __name__ == "__main__":
    main()
