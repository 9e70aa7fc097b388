"""The data and the model of all four programs. They mostly wait, and have the fault of ``hangs/verdicts.py``."""

import importlib
import json
import os
import random
import signal
import time
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist

PLAN = json.loads(os.environ["VERDICTS_PLAN"])
CALLS = PLAN["calls"]
"""Whether the programs use ``rdzv_core.worker`` or a callback."""

# A worker is a fork of its launcher here. Give it what a new process would have.
signal.signal(signal.SIGTERM, signal.SIG_DFL)
if CALLS:
    worker = importlib.reload(importlib.import_module("rdzv_core.worker"))
else:
    worker = SimpleNamespace(progress=lambda *_, **__: None, notice=lambda: None)

FOLDER, EPOCHS, STEPS = Path(PLAN["folder"]), PLAN["epochs"], PLAN["steps"]
BATCH, PAUSE = 2, 90
FORWARD, BACKWARD, SLOW = 0.4, 0.6, 2.5

HOST, RANK, ROUND = os.environ["RDZV_TEST_NODE"], int(os.environ["RANK"]), int(os.environ["RDZV_ROUND"])
IS_CHOSEN = PLAN["host"] == HOST
# A fault first comes after a checkpoint. After each restart it comes back in any step, also in the first.
DUE = STEPS + 2 if ROUND == 1 else random.Random(f"{PLAN['seed']} {ROUND}").randint(1, STEPS - 1)
if ROUND == 2 and not CALLS:
    DUE = 1
calls = Counter()
pending = []
noise = random.Random(f"{PLAN['seed']} {HOST}")


def at(place, seconds=0.0):
    """Take so long, unless the plan says otherwise."""
    calls[place] += 1
    is_due = IS_CHOSEN and calls[place] == DUE
    is_due_in_loader = IS_CHOSEN and calls[place] == min(DUE, STEPS - 1)  # each epoch has new processes
    match PLAN["scenario"], place:
        case "long pauses", "saving" | "evaluating" if RANK == 0 and calls[place] == 3:
            seconds = 45
        case "rank 0 saves", "saving" if RANK == 0:
            once_for_long(write_a_piece)
        case "rank 0 evaluates", "evaluating" if RANK == 0:
            once_for_long(evaluate_a_batch)
        case "rank 0 prepares data", "loading" if RANK == 0:
            once_for_long(prepare_a_shard)
        case "asynchronous", "forward":
            overlap_collectives(is_late=RANK == 0 and calls[place] == DUE)
        case "long steps", "forward" if IS_CHOSEN:
            seconds = {DUE: 25, DUE + 2: 36}.get(calls[place], seconds)
        case "uneven steps", "forward" | "backward":
            seconds *= noise.uniform(0.5, 2.5)
        case "uneven steps", "loading" if is_due_in_loader:
            seconds = 8
        case "bound by loading", "loading":
            seconds = 1.9 if IS_CHOSEN else 1.7
        case "error on all ranks", "evaluated":
            raise KeyError("accuracy")
        case "error on rank 0", "saving" if RANK == 0:
            open(FOLDER / "no such folder" / "metrics.json", "w").close()
        case "deadlock on rank 0", "forward" if RANK == 0 and calls[place] == 4:
            seconds = 1e6
        case "exception", "forward" if is_due:
            raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
        case "signal", "backward" if is_due:
            os.kill(os.getpid(), noise.choice([signal.SIGKILL, signal.SIGSEGV, signal.SIGABRT]))
        case "error in loader", "loading" if is_due_in_loader:
            raise OSError(5, "Input/output error")
        case "hang in model", "forward" if is_due:
            seconds = 1e6
        case "hang in loader", "loading" if is_due_in_loader:
            seconds = 1e6
        case "stopped", "backward" if is_due:
            os.kill(os.getpid(), signal.SIGSTOP)
        case "slow model", "forward" | "backward" if IS_CHOSEN:
            seconds *= SLOW
        case "slow loader", "loading" if IS_CHOSEN:
            seconds = SLOW * (FORWARD + BACKWARD)
    time.sleep(seconds)


def once_for_long(work):
    """Repeat it for five times the timeout. The pauses leave the CPU to the other jobs."""
    if not (FOLDER / "has paused").exists():
        (FOLDER / "has paused").touch()
        end = time.monotonic() + 5 * PLAN["hang_timeout"]
        while time.monotonic() < end:
            work()


def write_a_piece():
    with (FOLDER / "large.bin").open("ab") as file:
        file.write(bytes(32 * 1024))
    time.sleep(1)


def evaluate_a_batch():
    (torch.randn(32, 32) @ torch.randn(32, 32)).sum().item()
    time.sleep(1)


def prepare_a_shard():
    """This runs in the process of a DataLoader."""
    (FOLDER / "shard.txt").write_text(Path(torch.__file__).read_text().lower())
    time.sleep(1)


def overlap_collectives(is_late):
    """Wait for those of the last step, and begin two that complete out of order."""
    while pending:
        pending.pop().wait()
    if is_late:
        once_for_long(evaluate_a_batch)
    pending.extend(dist.all_reduce(torch.ones(size), async_op=True) for size in (200_000, 1))


class Samples(torch.utils.data.Dataset):
    """With all hosts, an epoch has ``steps`` steps."""

    def __init__(self, steps=STEPS):
        self.is_for_training = steps == STEPS
        self.inputs = torch.randn(steps * BATCH * PLAN["hosts"], 4, generator=torch.Generator().manual_seed(0))

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        if PLAN["scenario"] == "bad sample" and self.is_for_training and index == PLAN["seed"] % len(self):
            raise ValueError("image file is truncated")
        return {"x": self.inputs[index], "labels": int(self.inputs[index].sum() > 0)}

    def __getitems__(self, indices):
        if self.is_for_training:
            at("loading", 0.05)
        return [self[index] for index in indices]


class Block(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.linear, self.norm = torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4)

    def forward(self, x):
        x = self.norm(self.linear(x))
        if self.training:
            at("forward", FORWARD)
            x.register_hook(lambda _: at("backward", BACKWARD))
        else:
            at("evaluating", 0.1)
        return x


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.block, self.head = Block(), torch.nn.Linear(4, 2)

    def forward(self, x):
        return self.head(self.block(x))
