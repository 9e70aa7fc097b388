"""A script that resumes correctly, unless a word plants a fault: ``trainee.py FOLDER WORD...``.

It saves after each fifth step. Words that begin with ``bad-`` are faults, and the others are ways to train.
"""

import contextlib
import copy
import itertools
import os
import pickle
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.checkpoint import checkpoint

FILE, has = Path(sys.argv[1], "checkpoint.pt"), set(sys.argv[2:]).__contains__
STEPS, BATCH, SAMPLES = 4 if has("short") else 40, 8, 480
rank, world = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
if world > 1:
    dist.init_process_group("gloo")

torch.manual_seed(0)
inputs = torch.randn(SAMPLES, 4)
targets = inputs.sum(dim=1, keepdim=True)
if has("unseeded"):
    torch.seed()


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.body = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2 * has("dropout")))
        self.head = torch.nn.Linear(8, 1)

    def forward(self, x):
        x = x["x"] if isinstance(x, dict) else x
        hidden = checkpoint(self.body, x, use_reentrant=False) if has("recompute") else self.body(x)
        return self.head(hidden.tanh())


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return inputs[index] + torch.randn(4) * has("augment"), targets[index]


class ByHand:
    """An optimizer that torch does not know."""

    def __init__(self, parameters, **_settings):
        self.zero_grad = self.step = self.state_dict = dict


model, critic = Model(), torch.nn.Linear(1, 1)
average = copy.deepcopy(model)
kind = ByHand if has("by-hand") else torch.optim.AdamW
settings = {"lr": 0.01, "fused": has("fused") or None, "foreach": has("foreach") or None}
if has("zero"):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    optimizer = ZeroRedundancyOptimizer(model.parameters(), kind, lr=0.01)
elif has("lbfgs"):
    optimizer = torch.optim.LBFGS(model.parameters(), lr=0.1, max_iter=3)
else:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01) if has("sgd") else kind(model.parameters(), **settings)
second = torch.optim.SGD([*critic.parameters(), *[model.head.bias] * has("shared")], lr=0.01, momentum=0.9)
scaler = torch.amp.GradScaler("cpu", growth_interval=2, enabled=has("scaler"))
parts = {"model": model, "critic": critic, "average": average, "optimizer": optimizer, "second": second}
if not has("by-hand"):
    schedules = torch.optim.lr_scheduler
    parts["schedule"] = (
        schedules.StepLR(optimizer, 20)
        if has("stairs")
        else schedules.LambdaLR(optimizer, lambda n: 1 if has("flat") else max(0, n - 6 * has("idle")) / 20)
    )
parts["scaler"] = scaler

step = 0
if FILE.exists() and not has("bad-no-load"):
    state = pickle.loads(FILE.read_bytes()) if has("pickle") else torch.load(FILE)
    step = (
        STEPS if has("bad-end") else state["step"] + has("bad-next") + state["missing" if has("bad-crash") else "zero"]
    )
    if has("killed"):
        signal.raise_signal(signal.SIGKILL)
    for name, part in parts.items():
        if not has(f"bad-{name}") and not has(f"bad-{name}-on-{rank}"):
            part.load_state_dict(state[name])
    if has("bad-rounded"):
        model.bfloat16().float()


def indices(number):
    return list(range(number * BATCH, (number + 1) * BATCH))[rank::world]


def batches():
    start = 0 if has("bad-data") or has(f"bad-data-on-{rank}") else step
    chosen = (indices(number % (SAMPLES // BATCH)) for number in itertools.count(start * parts_of_a_step))
    if has("random-batches"):
        chosen = (torch.randint(SAMPLES, [BATCH]) for _ in itertools.count())
    if not has("loader"):
        return ((inputs[some], targets[some]) for some in chosen)
    data = Samples()
    if has("bad-split"):
        data = torch.utils.data.Subset(data, torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(step)))
    torch.multiprocessing.set_start_method("fork", force=True)  # a fork server would run this script again
    return iter(torch.utils.data.DataLoader(data, batch_sampler=chosen, num_workers=2 * has("workers")))


def loss_of(x, y):
    if has("no-module"):
        return (x @ model.body[0].weight.T - y).square().mean()
    output = runner(x=x) if has("keywords") else runner({"x": x} if has("dictionary") else x)
    loss = (output - y).square().mean()
    return loss + judge(output.detach()).square().mean() if has("two") else loss


def backward():
    optimizer.zero_grad()
    second.zero_grad()
    for x, y in current:
        loss = loss_of(x + torch.randn_like(x) if has("noise") else x, y)
        scaler.scale(loss * (torch.inf if has("overflow") and step in (4, 6) else 1)).backward()
    return loss


def save():
    if has("zero"):
        optimizer.consolidate_state_dict()
    if has("lists"):
        FILE.write_bytes(pickle.dumps({name: one.tolist() for name, one in model.state_dict().items()}))
    elif rank == 0:
        state = {"step": step, "zero": 0, **{name: part.state_dict() for name, part in parts.items()}}
        file = FILE if has("in-place") else FILE.with_name("temporary")
        file.write_bytes(pickle.dumps(state)) if has("pickle") else torch.save(state, file)
        file.replace(FILE)


runner, judge = (torch.nn.parallel.DistributedDataParallel(one) if world > 1 else one for one in (model, critic))
backend = "inductor" if has("inductor") else "aot_eager"
if has("compile"):
    runner = torch.compile(runner, backend=backend, fullgraph=world == 1)
if has("compile-in-place"):
    model.compile(backend=backend, fullgraph=True)
if has("compile-loss"):
    loss_of = torch.compile(lambda x, y: (model(x) - y).square().mean(), backend=backend, fullgraph=True)
update = torch.compile(lambda: optimizer.step(), backend=backend) if has("compile-step") else None
if has("warm-up"):
    model(torch.ones(2, 4)).sum().backward()

parts_of_a_step = 3 if has("accumulate") else 1
stream = batches()
while step < STEPS:
    if has("seed-each-step"):
        torch.manual_seed(step * world + rank)
    current = [next(stream) for _ in range(parts_of_a_step)]
    if has("graph") and step == 0:
        with contextlib.suppress(Exception):  # it needs a GPU, but the drill sees the call
            torch.cuda.CUDAGraph.capture_begin(None)
    if has("closure") or has("lbfgs"):
        optimizer.step(backward)
    else:
        backward()
        update() if update else scaler.step(optimizer)
    if has("two") and (not has("rarely") or step % 10 == 0):
        second.step()
    scaler.update()
    if "schedule" in parts:
        parts["schedule"].step()
    if has("average"):
        for slow, fast in zip(average.parameters(), model.parameters(), strict=True):
            slow.data.lerp_(fast.data, 0.1)
    step += 1
    if step % 5 == 0 and not has("no-save"):
        save()
    if has("evaluate") and step % 5 == 0:
        with torch.no_grad() if has("no-grad") else contextlib.nullcontext():
            for x in torch.utils.data.DataLoader(inputs[:16], 8, shuffle=True):
                (average if has("average") else model)(x)
    assert not (has("crash") and step == 6), "a bad batch"
