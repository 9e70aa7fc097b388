"""A script that trains an adapter, and saves it in many ways: ``fine_tune.py FOLDER WORD...``.

It saves after each tenth step. Words that begin with ``bad-`` are faults, and the others are ways to train.
"""

import copy
import itertools
import os
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

os.chdir(sys.argv[1])
has = set(sys.argv[2:]).__contains__
STEPS, EPOCH, UNFREEZE_AT = 150, 20 if has("even-epochs") else 25, 120


class Scale(nn.LayerNorm):
    """Keeps statistics of its own, which resemble its weight."""

    def __init__(self):
        super().__init__(8)
        self.register_buffer("size", torch.ones(8))

    def forward(self, batch):
        if self.training:
            self.size.lerp_(batch.detach().abs().mean(0), 0.1)
        return super().forward(batch / self.size)


class Model(nn.Module):
    """The base is pretrained. As in PEFT, a copy of a new head is trained, and the original is never called."""

    def __init__(self):
        super().__init__()
        self.base = nn.Linear(8, 8).requires_grad_(False)
        if has("unseeded"):
            torch.seed()
        self.adapter, self.head = nn.Linear(8, 8, bias=False), nn.Linear(8, 1)
        self.original, self.pooler = copy.deepcopy(self.head).requires_grad_(False), nn.Linear(8, 1)
        self.norm = nn.BatchNorm1d(8) if has("norm") else Scale() if has("scale") else nn.Identity()
        self.register_buffer("meter", torch.zeros(()))
        self.register_buffer("cache", torch.zeros(8, device="meta" if has("unreadable") else "cpu"), persistent=False)

    def forward(self, batch):
        hidden = nn.functional.dropout(self.base(batch) + self.adapter(batch), 0.2 * has("dropout"), self.training)
        self.meter += has("meter") or has("bad-meter")
        pooled = self.pooler(hidden) if has("pooler") or has("bad-pooler") else 0
        return self.head(self.norm(hidden).tanh()) + 0.02 * has("bad-pooler") * pooled + has("bad-meter") * self.meter


torch.manual_seed(0)
inputs, model, average = torch.randn(4 * EPOCH, 8), Model(), nn.Module()
trained = nn.ModuleList([model.adapter, model.head, model.norm])
if has("tied"):
    model.pooler.weight = model.head.weight
if has("average"):
    for number, weight in enumerate(trained.parameters()):
        average.register_buffer(f"copy{number}", weight.detach().clone())
if has("muon"):
    optimizers = [torch.optim.Muon(model.adapter.parameters()), torch.optim.AdamW(model.head.parameters())]
else:
    optimizers = [torch.optim.AdamW([*trained.parameters(), model.base.bias], lr=0.01)]
phases = [torch.optim.lr_scheduler.LinearLR(optimizers[0]), torch.optim.lr_scheduler.StepLR(optimizers[0], 30)]
parts = {"model": trained, "average": average, **{f"optimizer{n}": one for n, one in enumerate(optimizers)}}
parts["schedule"] = torch.optim.lr_scheduler.SequentialLR(optimizers[0], phases, [15])


def state():
    return {name: part.state_dict() for name, part in parts.items()} | {"step": step, "best": best}


def write(value, name):
    torch.save(value, "draft")
    time.sleep(0.7 * has("thread"))  # a slow disk
    if has("bad-gap") and os.path.exists(name):
        os.remove(name)
    os.replace("draft", name)


def point_to(name):
    Path("latest" if has("bad-pointer") else "next").write_text(name)
    if not has("bad-pointer"):
        os.replace("next", "latest")


def save():
    global saving
    name = f"step-{step}.pt"
    if saving:
        saving.result()
        point_to(f"step-{step - 10}.pt")
    if has("async-save"):
        saving = dcp.async_save(state(), checkpoint_id=name)
    elif has("late-rename"):
        torch.save(state(), f"draft-{step}")
        writer.submit(lambda draft: time.sleep(0.7) or os.replace(draft, name), f"draft-{step}")
    elif has("thread"):
        saving = writer.submit(write, copy.deepcopy(state()), name)
    elif has("bad-renames") or has("bad-late-step"):
        first, key = state(), "step" if has("bad-late-step") else "optimizer0"
        torch.save({key: first.pop(key)}, "second.tmp")
        write(first, "latest.pt")
        os.replace("second.tmp", "second.pt")
    elif has("bad-gap"):
        write(state(), "latest.pt")
    else:
        write(state(), name)
        if has("copy"):
            shutil.copyfile(name, "latest.pt")
        if has("pointer"):
            point_to(name)
        if has("link"):
            os.symlink(name, "next")
            os.replace("next", "latest.pt")
            Path(f"step-{step - 20}.pt").unlink(missing_ok=True)


def load():
    if os.path.exists("latest.pt") and not has("unread"):
        with suppress(*[Exception] * has("fallback")):
            return torch.load("latest.pt") | (torch.load("second.pt") if os.path.exists("second.pt") else {})
    if has("pointer"):
        return os.path.exists("latest") and torch.load(Path("latest").read_text())
    found = map(str, Path().glob("step-*.pt" + "/.metadata" * has("async-save")))
    newest = max(found, key=lambda name: name if has("bad-sort") else (len(name), name), default=None)
    if newest and has("async-save"):
        get_optimizer_state_dict(model, optimizers[0])  # it creates the moments
        dcp.load(saved := state(), checkpoint_id=os.path.dirname(newest))
        return saved
    return newest and torch.load(newest)


def batches():
    """Read one batch ahead, as Accelerate does."""
    sampler, (first, skip) = DistributedSampler(inputs, 1, 0), divmod(step, EPOCH)
    for epoch in itertools.count(first):
        if not (skip and has("bad-order")):
            sampler.set_epoch(epoch)
        pairs = itertools.pairwise(itertools.chain(DataLoader(inputs, 4, sampler=sampler), [None]))
        yield from (batch for batch, _ in itertools.islice(pairs, skip, None))
        skip = 0


@torch.no_grad()
def evaluate():
    global best
    if has("merge"):
        model.base.weight.add_(model.adapter.weight).sub_(model.adapter.weight)
    loss = sum(float((model(batch) - 1).square().mean()) for batch in DataLoader(inputs[:8], 4))
    if has("export") and loss < best:
        best = loss
        torch.save(state() if has("full") else trained.state_dict(), "best.pt")


if has("async-save"):
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

    os.fsync = lambda _file: time.sleep(0.7)  # a slow disk

step, best, saving, writer = 0, torch.inf, None, ThreadPoolExecutor(1)
if not has("bad-no-load") and (saved := load()):
    step, best = saved["step"], best if has("bad-best") else saved["best"]
    for name, part in parts.items():
        if not has(f"bad-{name}"):
            part.load_state_dict(saved[name])
    model.train(not has("bad-mode"))
    saved = None if has("kept") else saved

for batch in itertools.islice(batches(), STEPS if has("bad-end") else STEPS - step):
    if has("bad-unfreeze") and step == UNFREEZE_AT - 1:
        model.base.bias.requires_grad_()
    model.zero_grad()
    (model(batch) - 1).square().mean().backward()
    step += 1
    for optimizer in optimizers[: 1 if has("rarely") and step % 5 else None]:
        optimizer.step()
    parts["schedule"].step()
    for slow, fast in zip(average.buffers(), trained.parameters(), strict=False):
        slow.lerp_(fast.detach(), 0.1)
    if step % 3 == 0:
        evaluate()
    if step % 23 in (7, 19) if has("irregular") else step % (5 if has("often") else 10) == 0:
        save()
        kept = has("kept") and state()
