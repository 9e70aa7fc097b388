"""A loop with DistributedDataParallel. It counts its steps per epoch, and rank 0 alone evaluates and saves."""

import math
import os
import time

import task
import torch
import torch.distributed as dist
from task import worker
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

CHECKPOINT = task.FOLDER / "checkpoint.pt"


def save(net, optimizer, epoch):
    worker.progress(pause=task.PAUSE)
    if dist.get_rank() == 0:
        task.at("saving")
        state = {"model": net.state_dict(), "optimizer": optimizer.state_dict(), "epoch": epoch}
        torch.save(state, CHECKPOINT.with_suffix(".new"))
        os.replace(CHECKPOINT.with_suffix(".new"), CHECKPOINT)
    dist.barrier()


@torch.no_grad()
def evaluate(net):
    worker.progress(pause=task.PAUSE)
    net.eval()
    if dist.get_rank() == 0:
        print("loss", sum(cross_entropy(net(b["x"]), b["labels"]) for b in DataLoader(task.Samples(2), 8)))
    net.train()
    dist.barrier()
    task.at("evaluated")


def train():
    net = task.Net()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01, momentum=0.9)
    first_epoch = 0
    if CHECKPOINT.exists():
        state = torch.load(CHECKPOINT)
        net.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        first_epoch = state["epoch"]
    model = DistributedDataParallel(net)
    sampler = DistributedSampler(task.Samples())
    loader = DataLoader(sampler.dataset, task.BATCH, sampler=sampler, num_workers=1)
    times = {}
    net.register_forward_pre_hook(lambda *_: times.update(entered=time.monotonic()))
    net.register_forward_hook(lambda *_: times.update(left=time.monotonic()))

    for epoch in range(first_epoch, task.EPOCHS):
        sampler.set_epoch(epoch)
        for step, batch in enumerate(loader):
            cross_entropy(model(batch["x"]), batch["labels"]).backward()
            optimizer.step()
            optimizer.zero_grad()
            worker.progress(step, work=times["left"] - times["entered"])

            must_save = torch.tensor(int(worker.notice() is not None))
            dist.all_reduce(must_save)
            if must_save:
                save(net, optimizer, epoch)
                worker.saved(wait=True)
        evaluate(net)
        save(net, optimizer, epoch + 1)
    worker.progress(pause=math.inf)


if __name__ == "__main__":
    worker.progress(pause=task.PAUSE)
    dist.init_process_group("gloo")
    try:
        train()
    finally:
        dist.destroy_process_group()
