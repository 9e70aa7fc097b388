"""The cases in which a file of ``examples/recipes`` loses one of its two nodes, and a new node takes its place."""

from __future__ import annotations

import os
import time
from functools import partial

from tests.jobs.gpu.scenes import ONE_GPU, OPTIONS, ROOT, WITH_ARITHMETIC, Case, Scene
from tests.jobs.launcher import TRAINERS, Node, python_path

RECIPES = ("ddp", "fsdp2", "with_lightning", "with_transformers")
HOLD = "hold:33:2"
"""Both workers wait once after step 33, so that the kill comes three steps after a save."""


def _variables_for_card(scene: Scene, card: int) -> dict[str, str]:
    """Show a node only its own card, because a recipe takes the GPU of its local rank."""
    if scene.is_stand_in:
        return {"CUDA_VISIBLE_DEVICES": ""}
    if scene.on == ONE_GPU:
        return {"NCCL_HOSTID": f"host-{card}"}  # NCCL rejects two ranks of one host on the same GPU
    return {"CUDA_VISIBLE_DEVICES": os.getenv("CUDA_VISIBLE_DEVICES", "0,1").split(",")[card]}


def _start_node(scene: Scene, run_id: str, card: int, *stops: str) -> Node:
    """Start a node of a run. Each run has its own working directory."""
    folder = scene.job.folder / run_id
    folder.mkdir(parents=True, exist_ok=True)
    scene.job.run_id = run_id
    name = f"{run_id}-{len(scene.job.nodes)}"
    return scene.job.start(name, str(folder), *stops, **_variables_for_card(scene, card))


def _await_success(scene: Scene, *nodes: Node) -> None:
    """Give up as soon as one launcher has failed, because the other would wait for a replacement."""

    def statuses() -> list[int | None]:
        return [node.process.poll() for node in nodes]

    scene.wait(lambda: any(statuses()) or None not in statuses(), "the end of the job")
    assert not any(statuses()), f"the launchers exit with {statuses()}"


def _train_undisturbed(scene: Scene) -> Node:
    nodes = [_start_node(scene, "undisturbed", card) for card in (0, 1)]
    _await_success(scene, *nodes)
    return nodes[0]


def _train_through_kill(scene: Scene) -> Node:
    """Return the new node, once the job has ended."""
    survivor, victim = (_start_node(scene, "killed", card, HOLD) for card in (0, 1))
    scene.wait(lambda: survivor.progress("held") and victim.progress("held"), "the step of the kill", survivor, victim)

    scene.fault_at = time.monotonic()
    victim.kill()
    successor = _start_node(scene, "killed", 1, HOLD)
    _await_success(scene, survivor, successor)
    return successor


def _recipe(scene: Scene, recipe: str) -> str:
    job = scene.job
    job.worker = "observed"
    job.arguments = [str(ROOT / "examples" / "recipes" / f"{recipe}.py")]
    job.nnodes = "2"
    job.conf = {**OPTIONS, "exit_timeout": 0.5}  # a worker that is held never ends by itself
    job.environment |= {"PYTHONPATH": python_path(TRAINERS), "HF_HUB_OFFLINE": "1"}

    expected = _train_undisturbed(scene).progress("step")[-1]
    first, *_, last = _train_through_kill(scene).progress("step")
    scene.seconds = first["at"] - scene.fault_at

    steps = f"it resumes after step {first['step'] - 1}, and ends at step {last['step']}"
    if last["weights"] == expected["weights"]:
        return f"{steps} with the undisturbed weights"
    difference = max(abs(one - other) for one, other in zip(last["weights"], expected["weights"], strict=True))
    return f"{steps} with weights that differ by up to {difference:.1e}"


CASES = tuple(
    Case(
        name=f"recipe-{recipe.removeprefix('with_')}",
        expected="it resumes after step 30, and ends at step 60 with the undisturbed weights",
        play=partial(_recipe, recipe=recipe),
        runs_on=WITH_ARITHMETIC,
        stand_in="the recipe's branch for CPUs",
    )
    for recipe in RECIPES
)
