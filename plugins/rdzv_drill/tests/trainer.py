"""A script with epochs and all the state of a large trainer: ``trainer.py FOLDER WORD...``.

It saves after each tenth step. Words that begin with ``bad-`` are faults, and the others are ways to train.
"""

import copy
import os
import shutil
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

FOLDER, has = Path(sys.argv[1]), set(sys.argv[2:]).__contains__
BATCH, EPOCH = 8, 10 if has("short-epochs") else 1000 if has("long-epochs") else 24
TYPE = torch.bfloat16 if has("bf16") else torch.float32
rank, world = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
if world > 1:
    torch.distributed.init_process_group("gloo")


class Average:
    """Plain tensors, whose decay grows with the number of updates."""

    def __init__(self):
        self.tensors, self.count = [one.detach().clone() for one in model.parameters()], 0

    def update(self):
        self.count += 1
        lerp = torch.Tensor.lerp if has("new-tensors") else torch.Tensor.lerp_
        pairs = zip(self.tensors, model.parameters(), strict=True)
        self.tensors = [lerp(slow, fast.detach(), 2 / (self.count + 3)) for slow, fast in pairs]


torch.manual_seed(int(os.environ.get("SEED", 0)))
inputs = torch.randn(2 * EPOCH * BATCH * world, 4, dtype=TYPE)
model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Dropout(0.2 * has("dropout")), nn.Linear(8, 1))
reference, average = copy.deepcopy(model.to(TYPE)).requires_grad_(False).eval(), Average()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 7, 0.9)
plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=50)
parts = {"model": model, "optimizer": optimizer, "schedule": schedule, "plateau": plateau}
if has("dropout") or has("reshuffle"):
    torch.seed()


def save():
    final = FOLDER / ("step-last" if has("in-place") else f"step-{step:03}")
    folder = final if has("bad-folder") or has("in-place") else FOLDER / "temporary"
    folder.mkdir(exist_ok=not has("bad-leftover"))
    position = step - resumed_after if has("bad-position") else step
    torch.save({"step": step, "position": position, "average": vars(average)}, folder / "progress.pt")
    for name, part in parts.items():
        torch.save(part.state_dict(), folder / f"{name}.pt")
    folder.rename(final)
    for older in sorted(FOLDER.glob("step-*"))[:-1]:
        shutil.rmtree(older)


def load(folder):
    saved = {name: torch.load(folder / f"{name}.pt") for name in (*parts, "progress")}
    if has("bad-lag"):
        saved["schedule"]["last_epoch"] -= 1
    if has("bad-rate"):
        saved["optimizer"]["param_groups"][0]["lr"] = 0.01
    if has("bad-moments"):
        saved["optimizer"]["state"] = {}
    if has("bad-swap"):
        saved["model"].update(zip(dict(model.named_parameters()), saved["progress"]["average"]["tensors"], strict=True))
    if has("bad-statistics"):
        saved["model"].update(model.named_buffers())
    for name, part in parts.items():
        if not has(f"bad-{name}"):
            part.load_state_dict(saved[name])
    for name, value in saved["progress"]["average"].items():
        if not has(f"bad-{name}"):
            setattr(average, name, copy.deepcopy(value))
    return saved


def learn(runner, batch):
    optimizer.zero_grad()
    ramp = min(1, (step - resumed_after * has("bad-ramp")) / 20)
    with torch.autocast("cpu", enabled=has("autocast")):
        loss = (runner(batch) - reference(batch) - ramp * batch[:, :1]).square().mean()
    loss.backward()
    optimizer.step()


step = resumed_after = position = 0
for _ in range(6 * has("warm-up")):
    learn(model, inputs[:BATCH])
if newest := max(FOLDER.glob("step-*"), default=None):
    stays_in_memory = load(newest)
    step = resumed_after = stays_in_memory["progress"]["step"]
    position = stays_in_memory["progress"]["position"]
    if has("bad-reference"):
        reference = copy.deepcopy(model).requires_grad_(False).eval()
    if has("bad-replaced"):
        model = copy.deepcopy(model)

data = TensorDataset(inputs[int(has("bad-split") and step > 0) :: 2])
sampler = DistributedSampler(data, world, rank)
loader = DataLoader(data, BATCH, shuffle=True) if has("reshuffle") else DataLoader(data, BATCH, sampler=sampler)
runner = nn.parallel.DistributedDataParallel(model) if world > 1 else model
first_epoch, skip = divmod(position, EPOCH)
for epoch in range(first_epoch, 1 if has("one-epoch") else 10):
    is_resumed, is_later = resumed_after and epoch == first_epoch, resumed_after and epoch > first_epoch
    sampler.set_epoch(0 if is_resumed and has("bad-first-order") else epoch - (is_later and has("bad-next-order")))
    for place, (batch,) in enumerate(loader):
        if place < skip and (is_resumed or has("bad-skip")) and not has("bad-epoch"):
            continue
        learn(runner, batch)
        average.update()
        schedule.step()
        step += 1
        if step % 4 == 0:
            plateau.step(1.0)
        if step % 10 == 0 and rank == 0:
            save()
