"""DDP whose rank 0 spends half its time in a ``torch.save`` over its only checkpoint. See recovery/cut_saves.py."""

import os
import signal
import sys
import time

import torch
import torch.distributed as dist
from progress import Progress

folder, megabytes = sys.argv[1], int(sys.argv[2])
os.chdir(folder)
signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a fork has the handler of its launcher

progress = Progress()
if progress.life:
    time.sleep(3600)  # the next round must not replace the checkpoint that the benchmark reads

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
is_saver = dist.get_rank() == 0
frozen_weights = [torch.ones(2**20) for _ in range(megabytes // 4)] if is_saver else []

save_at = 0.0
while True:
    optimizer.zero_grad()
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    time.sleep(0.02)  # in place of a GPU

    if is_saver and time.monotonic() >= save_at:
        began = time.monotonic()
        progress.say("saving")
        torch.save({"model": model.state_dict(), "frozen": frozen_weights}, "checkpoint.pt")
        progress.say("saved")

        seconds = time.monotonic() - began
        save_at = time.monotonic() + seconds
