"""With our callbacks, an interrupted training ends with the same bits as an undisturbed one.

``exact/`` draws the trainings. A failure lists each inexact resume with its seed and its configuration.
"""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from rdzv_redis import RedisServer

from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import CONF, TRAINERS, Job, MakeJob
from tests.jobs.trainers.exact.results import Ending, Resume, Totals, Trial

ROOT = Path(__file__).parents[3]
IS_OLDEST = TRAINERS.name == "trainers-oldest"

SEEDS_IN_CI = 6
SEEDS = 300
SEEDS_IN_A_TEST = 50
RESUMES_OF_A_SEED = 5


def seed_ranges():
    for trainer in ("lightning", "transformers"):
        yield pytest.param(trainer, range(SEEDS_IN_CI), id=f"{trainer}-quick")
        for first in range(0, SEEDS, SEEDS_IN_A_TEST):
            seeds = range(first, first + SEEDS_IN_A_TEST)
            yield pytest.param(trainer, seeds, id=f"{trainer}-from-{first}", marks=pytest.mark.before_release)


def run_sweep(folder: Path, *arguments: str) -> tuple[dict[str, Totals], str]:
    """Return the totals with our callbacks and of the trainer alone, and what the sweep has printed."""
    file = folder / "totals.json"
    command = [sys.executable, "-m", "tests.jobs.trainers.exact", *arguments, f"--totals={file}"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)

    assert file.exists(), result.stdout + result.stderr
    return {side: Totals(**counts) for side, counts in json.loads(file.read_text()).items()}, result.stdout


@pytest.mark.needs_torch
@pytest.mark.needs_trainers
@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("trainer", "seeds"), list(seed_ranges()))
def test_each_resume_is_exact_and_no_undisturbed_job_changes(tmp_path, trainer, seeds):
    totals, output = run_sweep(tmp_path, trainer, f"--seeds={seeds.start}:{seeds.stop}")

    assert totals["ours"].is_flawless, output
    assert totals["ours"].resumes == RESUMES_OF_A_SEED * len(seeds)
    assert totals["ours"].saves_at_notice > 0


@pytest.mark.needs_torch
@pytest.mark.needs_trainers
@pytest.mark.before_release
@pytest.mark.timeout(600)
def test_the_sweep_finds_that_lightning_alone_draws_other_dropout(tmp_path):
    totals, output = run_sweep(tmp_path, "lightning", "--alone", "--seeds=0:3", "--set=dropout=0.3")

    assert totals["alone"].exact < totals["alone"].resumes
    assert "INEXACT after a kill" in output


@pytest.mark.needs_torch
@pytest.mark.needs_trainers
@pytest.mark.before_release
@pytest.mark.timeout(600)
@pytest.mark.parametrize(("epoch", "refused"), [(1, 1), (4, 0)])
def test_backbone_finetuning_on_two_ranks_is_refused_only_if_it_will_unfreeze(tmp_path, epoch, refused):
    fields = ["ranks=2", "ddp=true", f"unfreeze_at={epoch}", "max_steps=null", "manual=false"]
    totals, output = run_sweep(tmp_path, "lightning", "--seeds=0", "--set", *fields)

    assert totals["ours"].refused == refused, output
    assert ("Each rank would train its own" in output) == bool(refused)


@pytest.mark.needs_torch
@pytest.mark.needs_trainers
@pytest.mark.before_release
@pytest.mark.timeout(600)
@pytest.mark.parametrize("buffer", ["large", "objects"])
def test_each_rank_resumes_its_own_stream_whatever_its_state_contains(tmp_path, buffer):
    stream = ['loader="stream"', f'buffer="{buffer}"', "workers=0", "val_interval=3", "save_steps=2"]
    totals, output = run_sweep(tmp_path, "lightning", "--seeds=0", "--set", "ranks=2", "ddp=true", *stream)

    assert totals["ours"].is_flawless, output
    assert totals["ours"].resumes == RESUMES_OF_A_SEED


@pytest.mark.needs_torch
@pytest.mark.needs_trainers
@pytest.mark.before_release
@pytest.mark.timeout(600)
def test_a_save_between_a_batch_and_its_validation_within_a_step_resumes_with_that_validation(tmp_path):
    totals, output = run_sweep(tmp_path, "lightning", "--seeds=30098")

    assert totals["ours"].is_flawless, output
    assert totals["ours"].resumes == RESUMES_OF_A_SEED


def start_two_nodes(make_job: MakeJob, forks: ForkServer, endpoint: str, trainer: str, fields: dict, kill: int) -> Job:
    job = make_job("2", backend="redis", endpoint=endpoint, worker="exact", fork_server=forks, patience=180)
    work = job.folder / "work"
    work.mkdir(parents=True)

    job.max_restarts = 1
    job.conf = {**CONF, "keep_alive_interval": 20, "exit_timeout": 0.5}
    job.arguments = [trainer, json.dumps({"ranks": 2, **fields}), str(work), str(kill)]
    job.environment = {"PET_RUN_PATH": "1", "PET_START_METHOD": "fork", "CUDA_VISIBLE_DEVICES": ""}
    for name in "ab":
        job.start(name)
    return job


def endings_of(job: Job, *names: str) -> list[tuple]:
    job.expect_to_end_well(*names)
    lines = [job.nodes[name].progress("ending")[-1] for name in names]
    return [(line["step"], line["last"], line["best"]) for line in lines]


# An epoch has six steps. So the kill and the save before it are both within the second epoch.
SAVE_STEP = 8
KILL_STEP = 10
TRAINING = {"max_steps": 16, "save_steps": 4, "dropout": 0.3}
FINE_TUNING = TRAINING | {"pretrained": True}
ON_SEVERAL_RANKS = pytest.mark.skipif(IS_OLDEST, reason="on CPUs, Transformers 4 cannot load an optimizer on two ranks")


@pytest.mark.needs_torch
@pytest.mark.needs_trainers
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.xdist_group("listings")  # one process pays for the imports
@pytest.mark.parametrize(
    ("trainer", "fields"),
    [
        pytest.param("lightning", TRAINING | {"loader": "plain", "shuffle": True}, id="lightning"),
        pytest.param(
            "transformers",
            FINE_TUNING | {"architecture": "qwen3-moe"},
            id="moe",
            marks=[ON_SEVERAL_RANKS, pytest.mark.before_release],
        ),
        pytest.param(
            "transformers",
            FINE_TUNING | {"architecture": "vit"},
            id="vit",
            marks=[ON_SEVERAL_RANKS, pytest.mark.before_release],
        ),
    ],
)
def test_a_torchrun_job_that_loses_a_node_ends_with_the_undisturbed_bits(make_job, forks, trainer, fields):
    with RedisServer() as server:
        endpoint = f"127.0.0.1:{server.port}"
        undisturbed = endings_of(start_two_nodes(make_job, forks, endpoint, trainer, fields, kill=-1), "a", "b")

        job = start_two_nodes(make_job, forks, endpoint, trainer, fields, kill=KILL_STEP)
        job.wait(lambda: any(node.progress("held") for node in job.nodes.values()), f"step {KILL_STEP}")
        survivor, victim = sorted(job.nodes.values(), key=lambda node: len(node.progress("held")))
        victim.kill()
        newcomer = job.start("c")

        assert endings_of(job, survivor.name, newcomer.name) == undisturbed
        assert newcomer.progress("batch")[0]["step"] == SAVE_STEP


RIGHT = Ending(8, "last", "best")


@pytest.mark.parametrize(
    ("of_second_rank", "is_exact"),
    [
        (RIGHT, True),
        (replace(RIGHT, right_best="unknown after a resume"), True),
        (replace(RIGHT, step=9), False),
        (replace(RIGHT, last="other"), False),
        (replace(RIGHT, best="other"), False),
        (Ending(8, error="KeyError"), False),
    ],
)
def test_a_resume_is_exact_only_if_each_rank_ends_alike(of_second_rank, is_exact):
    totals = Totals()
    totals.count_resumes(Trial((RIGHT, RIGHT), [Resume("a kill", (RIGHT, of_second_rank))]))
    assert totals.is_flawless == is_exact


@pytest.mark.parametrize(
    ("ours", "alone", "counts"),
    [
        (RIGHT, RIGHT, {}),
        (RIGHT, replace(RIGHT, best="wrong", right_best="best"), {}),
        (replace(RIGHT, best="wrong"), replace(RIGHT, best="wrong", right_best="best"), {"changed": 1}),
        (RIGHT, replace(RIGHT, last="other"), {"changed": 1}),
        (Ending(3, error="KeyError"), RIGHT, {"changed": 1}),
        (Ending(0, error="RuntimeError"), RIGHT, {"refused": 1}),
    ],
)
def test_an_undisturbed_job_may_differ_from_the_trainer_alone_only_by_a_corrected_best_model(ours, alone, counts):
    totals = Totals()
    totals.compare_undisturbed((ours,), (alone,))
    assert totals == Totals(compared=1, **counts)
