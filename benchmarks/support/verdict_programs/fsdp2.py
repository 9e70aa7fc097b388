"""A loop with FSDP2. All ranks evaluate, and write a distributed checkpoint."""

import math
import time

import task
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from task import worker
from torch.distributed.checkpoint.state_dict import get_model_state_dict, set_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler


def save(model, epoch, step):
    worker.progress(pause=task.PAUSE)
    task.at("saving")
    state = {"model": get_model_state_dict(model), "epoch": epoch, "step": step}
    dcp.save(state, checkpoint_id=task.FOLDER / f"step-{step:06}")


def load(model):
    state = {"model": get_model_state_dict(model), "epoch": 0, "step": 0}
    if complete := sorted(task.FOLDER.glob("step-*/.metadata")):
        dcp.load(state, checkpoint_id=complete[-1].parent)
        set_model_state_dict(model, state["model"])
    return state["epoch"], state["step"]


@torch.no_grad()
def evaluate(model):
    model.eval()
    data, total = task.Samples(2), torch.zeros(())
    worker.progress(pause=task.PAUSE)
    for batch in DataLoader(data, task.BATCH, sampler=DistributedSampler(data), num_workers=1):
        total += cross_entropy(model(batch["x"]), batch["labels"])
    dist.all_reduce(total)
    task.at("evaluated")
    model.reshard()
    model.train()


def train():
    model, mesh = task.Net(), init_device_mesh("cpu", (dist.get_world_size(),))
    fully_shard(model.block, mesh=mesh)
    fully_shard(model, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    first_epoch, step = load(model)
    sampler = DistributedSampler(task.Samples())
    loader = DataLoader(sampler.dataset, task.BATCH, sampler=sampler, num_workers=1)
    times = {}
    model.block.register_forward_pre_hook(lambda *_: times.update(entered=time.monotonic()))
    model.block.register_forward_hook(lambda *_: times.update(left=time.monotonic()))

    for epoch in range(first_epoch, task.EPOCHS):
        sampler.set_epoch(epoch)
        for batch in loader:
            cross_entropy(model(batch["x"]), batch["labels"]).backward()
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            worker.progress(step, work=times["left"] - times["entered"])

            must_save = torch.tensor(int(worker.notice() is not None))
            dist.all_reduce(must_save)
            if must_save:
                save(model, epoch, step)
                worker.saved(wait=True)
        evaluate(model)
        save(model, epoch + 1, step)
    worker.progress(pause=math.inf)


if __name__ == "__main__":
    worker.progress(pause=task.PAUSE)
    dist.init_process_group("gloo")
    try:
        train()
    finally:
        dist.destroy_process_group()
