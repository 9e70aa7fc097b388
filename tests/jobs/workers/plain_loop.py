"""Trains with DDP in the loop of ``Checkpoints``, or without our lines. Its last line has a checksum of its state.

In the job's first round, it waits in the step ``--hold-in`` until it gets a notice, or is killed.
"""

import argparse
import os
import signal
import sys
import tempfile
import time
import zlib
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from rdzv_core import worker
from rdzv_core.worker.checkpoints import Checkpoints

sys.path.insert(0, str(Path(__file__).parent))
from progress import Progress

parser = argparse.ArgumentParser()
parser.add_argument("--place", help="of the checkpoints; without it, the script has none of our lines")
parser.add_argument("--hold-in", type=int)
parser.add_argument("--evaluation", type=float, default=0, help="seconds after the first pass")
arguments = parser.parse_args()

signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a fork has the handlers of its launcher,
tempfile.tempdir = None  # and its temporary folder
progress = Progress()
dist.init_process_group("gloo")

torch.manual_seed(0)
samples = torch.rand(24, 2)
model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(2, 8), nn.BatchNorm1d(8), nn.Dropout(0.25)))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
loader = DataLoader(samples, batch_size=3, sampler=DistributedSampler(samples))
torch.manual_seed(dist.get_rank())

checkpoints = SimpleNamespace(epochs=range, enumerate=enumerate)
if arguments.place:
    checkpoints = Checkpoints(
        arguments.place, {"model": model, "optimizer": optimizer, "scheduler": scheduler}, every=5
    )


def hold():
    progress.say("held")
    while not worker.notice():
        time.sleep(0.02)


for epoch in checkpoints.epochs(3):
    loader.sampler.set_epoch(epoch)
    for index, batch in checkpoints.enumerate(loader):
        optimizer.zero_grad()
        (model(batch) - 1).square().mean().backward()
        optimizer.step()

        step = epoch * len(loader) + index + 1
        progress.say("step", step=step, round=int(os.environ["RDZV_ROUND"]))
        if step == arguments.hold_in and os.environ["RDZV_ROUND"] == "1":
            hold()
    scheduler.step()
    if epoch == 0:
        time.sleep(arguments.evaluation)

moments = [each for state in optimizer.state.values() for each in state.values()]
numbers = [tensor.tolist() for tensor in (*model.state_dict().values(), *moments, torch.rand(1))]
progress.say("ended", rank=dist.get_rank(), checksum=zlib.crc32(repr(numbers).encode()))
dist.barrier()
