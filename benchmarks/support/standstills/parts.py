"""The benchmark's plan for this worker, and the steps that several kinds take."""

import json
import os
import sys
import threading
import time
import urllib.request
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import Dataset

PLAN = json.loads(os.environ.get("VERDICTS_PLAN", "{}"))
FOLDER = Path(PLAN.get("folder", ""))
PAUSE = PLAN.get("pause", 0)  # seconds of a healthy pause
PORT = PLAN.get("port", 0)  # of the benchmark's HTTP server
RANK = int(os.environ.get("RANK", "0"))
FOR_EVER = 10**6


def step():
    dist.all_reduce(torch.ones(4))


def every(seconds, action):
    def repeat():
        while True:
            action()
            time.sleep(seconds)

    threading.Thread(target=repeat, daemon=True).start()


def get(path, data=None):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{PORT}/{path}", data) as answer:
        return answer.read()


def turns():
    """Yield until the pause is over."""
    end = time.monotonic() + PAUSE
    while time.monotonic() < end:
        yield


def deadlock():
    lock = threading.Lock()
    lock.acquire()
    lock.acquire()


class Items(Dataset):
    def __init__(self, fault=None, length=100):
        self.fault = fault
        self.length = length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        if self.fault and index == 3:
            self.fault()
        return torch.ones(4)


def train_on(loader):
    for _ in loader:
        step()


def start_wandb():
    import wandb

    run = wandb.init(mode="offline", dir=FOLDER)
    run.log({"loss": 1.0})
    return run


def pipeline(layer):
    """Return a function that takes one step."""
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    stage = PipelineStage(layer, RANK, 2, torch.device("cpu"))
    schedule = Schedule1F1B(stage, 4, loss_fn=torch.nn.functional.mse_loss)
    return lambda: schedule.step(target=torch.ones(8, 4)) if RANK else schedule.step(torch.ones(8, 4))


def exec_and_join():
    if "HAS_EXECUTED" not in os.environ:
        os.environ["HAS_EXECUTED"] = "1"
        (FOLDER / f"rank-{RANK}").unlink()
        os.execv(sys.executable, [sys.executable, sys.argv[0]])
    dist.init_process_group("gloo")


def prepare_data(prepare):
    """As Lightning's trainer calls that hook."""
    from lightning.fabric.utilities.distributed import _InfiniteBarrier

    yield
    with _InfiniteBarrier():
        if not RANK:
            prepare()
