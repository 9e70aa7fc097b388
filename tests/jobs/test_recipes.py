"""The files of ``examples/recipes``, unchanged, through a kill during a save, the loss of a node and a new node."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.guides.reader import blocks
from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import CONF, TRAINERS, Job, MakeJob
from tests.jobs.queries import history, with_rank

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.needs_trainers,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("recipes"),
]

RECIPES = Path(__file__).parents[2] / "examples" / "recipes"
TORN_RANK = {"ddp": 0, "fsdp2": 2, "with_lightning": 0, "with_transformers": 2}
"""Where all ranks write a part of a checkpoint, rank 0 can finish its own."""
SAMPLES, STEPS_IN_EPOCH, STEPS = 960, 20, 60


@pytest.fixture(scope="module")
def forks() -> Iterator[ForkServer]:
    modules = ["lightning", "transformers.trainer", "torch.distributed.fsdp", "torch.distributed.checkpoint"]
    with ForkServer(modules, [TRAINERS]) as server:
        yield server


def start(make_job: MakeJob, forks: ForkServer, recipe: str, nnodes: str, names: str, *stops: str) -> Job:
    job = make_job(nnodes, backend="folder", endpoint="", worker="observed", fork_server=forks, patience=300)
    (job.folder / "work").mkdir()
    job.endpoint, job.max_restarts = str(job.folder / "rdzv"), 3
    job.conf = {**CONF, "keep_alive_interval": 20, "exit_timeout": 0.5, "leave_notice": 200}
    job.arguments = [str(RECIPES / f"{recipe}.py"), str(job.folder / "work"), *stops]
    job.environment = {"PET_RUN_PATH": "1", "PET_START_METHOD": "fork", "CUDA_VISIBLE_DEVICES": ""}
    for name in names:
        job.start(name)
    return job


def final_history(job: Job) -> dict[int, list[dict]]:
    """By step, what the workers did in the last round that took it."""
    lines = defaultdict(list)
    for node in job.nodes.values():
        for line in node.progress("step"):
            lines[line["step"], line["round"]].append(line)
    return {step: lines[step, number] for step, number in sorted(lines)}


def samples_in(lines: list[dict]) -> list[float]:
    return sorted(sample for line in lines for sample in line["samples"])


@pytest.mark.parametrize("recipe", TORN_RANK)
def test_a_recipe_trains_as_if_nothing_had_happened(make_job: MakeJob, forks: ForkServer, recipe: str):
    def hold(step: int, nodes: int) -> None:
        def are_held() -> bool:
            return sum(line["step"] == step for node in job.nodes.values() for line in node.progress("held")) == nodes

        job.wait(are_held, f"{nodes} workers after step {step}")

    calm = start(make_job, forks, recipe, "2", "ab")
    job = start(make_job, forks, recipe, "2:3", "abc", f"tear:20:{TORN_RANK[recipe]}", "hold:33:3", "notice:44")
    hold(33, 3)
    lost = with_rank(job, 0)
    lost.kill()
    hold(44, 2)
    job.start("new")
    job.expect_to_end_well(*(name for name in job.nodes if name != lost.name))
    calm.expect_to_end_well()

    steps, expected = final_history(job), final_history(calm)
    assert list(steps) == list(expected) == list(range(1, STEPS + 1))
    beginnings = {(lines[0]["round"], lines[0]["world"]): step for step, lines in reversed(steps.items())}
    assert [(world, step) for (_, world), step in sorted(beginnings.items())] == [(3, 1), (3, 11), (2, 31), (3, 45)]
    taken = [line for node in job.nodes.values() for line in node.progress("step") if line["step"] > 33]
    assert len({(line["step"], line["round"]) for line in taken}) == STEPS - 33, "the join repeats no step"
    assert all(samples_in(steps[step]) == samples_in(expected[step]) for step in steps)
    for first in range(1, STEPS, STEPS_IN_EPOCH):
        epoch = samples_in([line for step in range(first, first + STEPS_IN_EPOCH) for line in steps[step]])
        assert len(epoch) == len(set(epoch)) == SAMPLES
    assert samples_in(steps[1]) != samples_in(steps[1 + STEPS_IN_EPOCH]), "each epoch has its own order"
    assert steps[STEPS][0]["weights"] == pytest.approx(expected[STEPS][0]["weights"], abs=1e-4)
    assert steps[STEPS][0]["weights"] != pytest.approx(expected[STEPS - 2][0]["weights"], abs=1e-4)

    said = "".join(node.log() for node in job.nodes.values())
    assert "resumable" not in said, "neither our warnings, nor Lightning's about the loader"
    assert not {"started_over", "training_changed"} & {e["event"] for e in history(job.endpoint, job.run_id, "folder")}


@pytest.mark.exhaustive
@pytest.mark.parametrize("recipe", TORN_RANK)
def test_a_recipe_saves_at_a_notice_and_takes_no_step_twice(make_job: MakeJob, forks: ForkServer, recipe: str):
    calm = start(make_job, forks, recipe, "2", "ab")
    job = start(make_job, forks, recipe, "2:3", "abc", "notice:27")
    job.wait(lambda: all(node.progress("held") for node in job.nodes.values()), "step 27")
    job.nodes["c"].signal(signal.SIGTERM)
    job.expect_to_end_well("a", "b")
    calm.expect_to_end_well()
    steps = job.nodes["a"].progress("step")
    assert [line["step"] for line in steps] == list(range(1, STEPS + 1))
    assert steps[-1]["weights"] == pytest.approx(final_history(calm)[STEPS][0]["weights"], abs=1e-4)
    assert "resumable" not in job.nodes["a"].log()


@pytest.mark.exhaustive
@pytest.mark.parametrize("recipe", TORN_RANK)
def test_a_recipe_refuses_a_world_that_does_not_divide_its_batch(recipe: str, tmp_path: Path):
    variables = {**os.environ, "RANK": "0", "WORLD_SIZE": "5", "PYTHONPATH": str(TRAINERS)}
    command = [sys.executable, RECIPES / f"{recipe}.py"]
    ended = subprocess.run(command, env=variables, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ended.returncode == 1
    assert "5 workers cannot share a global batch of 48" in ended.stderr


@pytest.mark.parametrize("recipe", TORN_RANK)
def test_a_recipe_refuses_nodes_that_do_not_share_its_folder(make_job: MakeJob, forks: ForkServer, recipe: str):
    first = start(make_job, forks, recipe, "1", "a", "hold:11:1")
    first.wait(lambda: first.nodes["a"].progress("held"), "a checkpoint")
    first.clean_up()
    job = start(make_job, forks, recipe, "2", "")
    job.max_restarts = 0
    job.start("a")
    job.arguments = first.arguments
    job.start("b")
    assert all(job.statuses().values())
    assert any("different steps: [0, 10]. All nodes must share" in node.log() for node in job.nodes.values())
    assert not final_history(job)


@pytest.mark.before_release
def test_the_manuals_loop_with_async_save_loses_no_step(make_job: MakeJob, forks: ForkServer, tmp_path: Path):
    (shown,) = blocks("docs/resumable.md", "Save often")
    head, tail = shown.text.split("    ...\n")
    script = (RECIPES / "fsdp2.py").read_text().replace("while step < STEPS:\n", head)
    script = script[: script.index("    if has_notice or")] + tail + script[script.index("\nwith torch.no_grad") :]
    (tmp_path / "often.py").write_text(script)
    job = start(make_job, forks, str(tmp_path / "often"), "1:2", "ab", "notice:27")
    job.wait(lambda: all(node.progress("held") for node in job.nodes.values()), "step 27")
    job.nodes["b"].signal(signal.SIGTERM)
    job.wait(lambda: job.nodes["a"].progress("step")[27:], "the next round")
    assert job.nodes["a"].progress("step")[27]["step"] == 28
    job.expect_to_end_well("a")
    assert "step 60: loss 0.071" in job.nodes["a"].log()
    assert (job.folder / f"work/checkpoints/step-{STEPS:09}/.metadata").exists()
