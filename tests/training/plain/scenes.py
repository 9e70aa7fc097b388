"""Scripts for the ranks of a gloo group. Run as a program, this file is one rank, which plays one of them.

A scene gets the folder of the checkpoints, and returns what its test checks.
"""

from __future__ import annotations

import itertools
import pickle
import random
import sys
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor, Partial, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from rdzv_core.worker import TrainingRefused
from rdzv_training.plain.trees import is_sharded, list_leaves
from tests.training.plain.starts import SAMPLES, expect_exact_resume, make_learner, make_loader, run


def copy_whole(tree):
    """Return a copy of each tensor by its path. A DTensor's copy has all its shards."""
    tensors = {path: leaf for path, leaf in list_leaves(tree).items() if isinstance(leaf, torch.Tensor)}
    return {path: (each.full_tensor() if is_sharded(each) else each).detach().clone() for path, each in tensors.items()}


def attempt(script, folder, **settings):
    """Return the script's result, or the text of its refusal."""
    try:
        return run(script, folder, **settings).result
    except TrainingRefused as refusal:
        return str(refusal)


def resume_exactly(script, folder, after):
    expect_exact_resume(script, folder, every=None, notice_in=after, after=after)


def train_with_own_moments(start):
    """The moments differ by rank, and the code at the top of an epoch changes them in place."""
    model, optimizer = make_learner()
    checkpoints = start.name(model=model, optimizer=optimizer)
    for _ in checkpoints.epochs(2):
        for moments in optimizer.state.values():
            for moment in moments.values():
                moment.mul_(0.5)
        for _, batch in checkpoints.enumerate(make_loader()):
            start.train(model, optimizer, batch + dist.get_rank())
    return model.state_dict()


# --- shards


def make_sharded(layout):
    """The last layer has one row, so some shards are empty. No world size divides the rows of the one before."""
    model = nn.Sequential(nn.Linear(2, 8), nn.Tanh(), nn.Linear(8, 5), nn.Linear(5, 1))
    model.register_buffer("offset", torch.rand(3))
    split = partial(parallelize_module, parallelize_plan={"0": ColwiseParallel(), "2": RowwiseParallel()})
    world = dist.get_world_size()

    if layout == "FSDP2":
        fully_shard(model, mesh=init_device_mesh("cpu", (world,)))
    elif layout == "TP":
        split(model, init_device_mesh("cpu", (world,)))
    elif layout == "HSDP":
        fully_shard(model, mesh=init_device_mesh("cpu", (world // 2, 2), mesh_dim_names=("replicas", "shards")))
    elif layout == "FSDP2+TP":
        mesh = init_device_mesh("cpu", (world // 2, 2), mesh_dim_names=("data", "tensor"))
        fully_shard(split(model, mesh["tensor"]), mesh=mesh["data"])
    return model


def train_sharded(start, layout, steps):
    """Return the whole state before the first step of this start, and after the last."""
    model = make_sharded(layout)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

    def read():
        return copy_whole({"model": model.state_dict(), "optimizer": optimizer.state_dict()})

    numbers = start.name(model=model, optimizer=optimizer).steps(steps)
    loaded = read()
    for _ in numbers:
        start.train(model, optimizer)
    return loaded, read()


def train_each_layout(folder, layouts, steps):
    script = partial(train_sharded, steps=steps)
    return {layout: run(partial(script, layout=layout), folder / layout, every=None).result for layout in layouts}


def resume_each_layout(folder, layouts):
    for layout in layouts:
        resume_exactly(lambda start, layout=layout: train_sharded(start, layout, 3)[1], folder / layout, after=2)


def train_stages(start, *, are_equal):
    """Each half of the ranks has its own mesh, and a model with the same paths."""
    half = dist.get_world_size() // 2
    stage = dist.get_rank() // half
    mesh = DeviceMesh("cpu", torch.arange(2 * half).reshape(2, half), mesh_dim_names=("stages", "shards"))["shards"]
    torch.manual_seed(0 if are_equal else stage)
    model = fully_shard(nn.Linear(2, 3), mesh=mesh)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

    for _ in start.name(model=model, optimizer=optimizer).steps(3):
        start.train(model, optimizer)
    return copy_whole(model.state_dict())


def resume_stages(folder):
    for name, are_equal in {"equal": True, "different": False}.items():
        resume_exactly(partial(train_stages, are_equal=are_equal), folder / name, after=2)


def attempt_stages(folder):
    return {name: attempt(partial(train_stages, are_equal=True), folder / name) for name in ("equal", "different")}


def keep_a_partial_sum(folder):
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    total = DTensor.from_local(torch.ones(()), mesh, [Partial()])
    return attempt(lambda start: list(start.name(values={"total": total}).steps(1)), folder)


def resume_a_loose_shard(folder):
    """This DTensor is in no model, and has other placements than the model's."""

    def script(start):
        model, values = make_sharded("FSDP2"), {}
        for step in start.name(model=model, values=values).steps(3):
            if step == 0:
                values["sums"] = distribute_tensor(torch.rand(3, 5), model[0].weight.device_mesh, [Shard(1)])
            values["sums"] *= 2
            start.reach()
        return values["sums"].to_local()

    resume_exactly(script, folder, after=2)


# --- state that differs by rank


def train_replicas(start, make_optimizer=torch.optim.Adam, average_on=None):
    model, _ = make_learner()
    wrapper, optimizer = DistributedDataParallel(model), make_optimizer(model.parameters())
    average = torch.optim.swa_utils.AveragedModel(model) if dist.get_rank() == average_on else None
    loader = DataLoader(SAMPLES, batch_size=2, sampler=DistributedSampler(SAMPLES))
    torch.manual_seed(dist.get_rank())

    checkpoints = start.name(model=wrapper, average=average, optimizer=optimizer)
    for epoch in checkpoints.epochs(2):
        loader.sampler.set_epoch(epoch)
        for _, batch in checkpoints.enumerate(loader):
            start.train(wrapper, optimizer, batch)
            if average:
                average.update_parameters(model)
    return model.state_dict(), average.state_dict() if average else {}


REPLICAS = {
    "DDP": train_replicas,
    "ZeRO": partial(train_replicas, make_optimizer=partial(ZeroRedundancyOptimizer, optimizer_class=torch.optim.Adam)),
    "an average on rank 0": partial(train_replicas, average_on=0),
    "an average on rank 1": partial(train_replicas, average_on=1),
}


def resume_replicas(folder, kind):
    resume_exactly(REPLICAS[kind], folder, after=4)


def attempt_replicas(folder, kind):
    return attempt(REPLICAS[kind], folder)


def save_equal_and_own_tensors(folder):
    def script(start):
        order = torch.arange(100_000).roll(dist.get_rank())  # all ranks have the same sum
        list(start.name(values={"equal": torch.rand(250_000), "order": order}).steps(1))

    run(script, folder)


def draw_numbers(folder, steps):
    """Return the first draws of this start. Only the generator "equal" has the same seed on all ranks."""

    def script(start):
        rank = dist.get_rank()
        equal, own, values = random.Random(0), random.Random(rank), {"rank": rank}
        torch.manual_seed(rank)
        for _ in start.name(equal=equal, own=own, values=values).steps(steps):
            draws = {"equal": equal.random(), "own": own.random(), "global": torch.rand(()).item(), **values}
        return draws

    return run(script, folder, every=None).result


def take_samples(folder, notice_in=None):
    taken = []

    def script(start):
        loader = DataLoader(range(24), batch_size=2, sampler=DistributedSampler(range(24)))
        for _, batch in start.name(values={}).enumerate(loader):
            taken.extend(batch.tolist())
            start.reach()

    run(script, folder, every=None, notice_in=notice_in)
    return taken


# --- what needs a process of its own


def evaluate_with_persistent_workers(folder):
    def script(start):
        loader = make_loader(num_workers=1, persistent_workers=True, multiprocessing_context="fork")
        steps = start.name(values={}).steps(4)
        return [len(list(itertools.islice(loader, count))) for _, count in zip(steps, [9, 9, 1, 2], strict=True)]

    return attempt(script, folder, every=None)


def resume_after_a_look_at_persistent_workers(folder):
    """The loader's first iterator stays, with the real sampler."""

    def script(start):
        loader = DataLoader(range(4), num_workers=1, persistent_workers=True, multiprocessing_context="fork")
        next(iter(loader))
        seen = []
        for _, batch in start.name(seen=seen).enumerate(loader):
            seen.append(batch.item())
            start.reach()
        return seen

    resume_exactly(script, folder, after=2)


def resume_compiled(folder, compiles):
    """Gradients accumulate, so the save is right only if we see the compiled forward passes and steps."""
    graphs = []

    def backend(graph, inputs):
        graphs.append(graph)
        return torch._dynamo.lookup_backend("aot_eager" if compiles == "model" else "eager")(graph, inputs)

    def script(start):
        model = torch.compile(module, backend=backend) if compiles == "model" else module
        module.reset_parameters()
        optimizer = torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.9)
        optimizer.zero_grad()
        update = torch.compile(optimizer.step, backend=backend) if compiles == "step" else optimizer.step
        for step in start.name(model=model, optimizer=optimizer).steps(1, 10):
            model(SAMPLES).square().mean().backward()
            if step % 3 == 0:
                update()
                optimizer.zero_grad()
            start.reach()
        return copy_whole(module.state_dict())

    module = nn.Linear(2, 1)  # all starts share it, so that torch compiles it once
    expect_exact_resume(script, folder, every=None, notice_in=4, after=6)
    return len(graphs)


def play(home: Path, rank: int, world: int) -> None:
    dist.init_process_group("gloo", store=dist.FileStore(str(home / "store"), world), rank=rank, world_size=world)
    result = pickle.loads((home / "scene").read_bytes())()
    (home / f"result-{rank}").write_bytes(pickle.dumps(result))
    dist.barrier()


if __name__ == "__main__":
    play(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
