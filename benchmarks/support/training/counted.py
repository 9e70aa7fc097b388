"""DDP with AdamW and a schedule, in float64 and with the same global batch in any world. It writes down each step."""

import argparse
import json
import os
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

from rdzv_core import worker

parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path, help="a file `last` in it names the last step")
parser.add_argument("--save-every", type=int, required=True)
parser.add_argument("--gpu-seconds", type=float, default=0.0)
parser.add_argument("--at-sigterm", action="store_true", help="after SIGTERM, end the step, save, and fail")
given = parser.parse_args()
os.chdir(given.folder)
got_sigterm = threading.Event()
signal.signal(signal.SIGTERM, (lambda *_: got_sigterm.set()) if given.at_sigterm else signal.SIG_DFL)

dist.init_process_group("gloo")
rank, world = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.GELU(), torch.nn.Linear(32, 1)).double()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.002)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
parts = {"model": model, "optimizer": optimizer, "schedule": schedule}
step = 0
if os.path.exists("checkpoint"):
    state = torch.load("checkpoint")
    step = state["step"]
    for name, part in parts.items():
        part.load_state_dict(state[name])

parallel, is_last = torch.nn.parallel.DistributedDataParallel(model), False
while not is_last:
    inputs = torch.randn(48, 8, generator=torch.Generator().manual_seed(step)).double()[rank::world]
    optimizer.zero_grad()
    time.sleep(given.gpu_seconds)
    torch.nn.functional.mse_loss(parallel(inputs), inputs.sum(dim=1, keepdim=True).abs()).backward()
    optimizer.step()
    schedule.step()
    step += 1
    if rank == 0:
        with open("steps", "a") as file:
            file.write(f"{step} {world}\n")

    is_last = os.path.exists("last") and step >= int(Path("last").read_text() or 0)
    flags = torch.tensor([got_sigterm.is_set() or worker.notice() is not None, is_last], dtype=torch.int64)
    dist.all_reduce(flags)
    must_stop, is_last = flags.tolist()
    if rank == 0 and (must_stop or step % given.save_every == 0):
        torch.save({"step": step, **{name: part.state_dict() for name, part in parts.items()}}, "draft")
        os.replace("draft", "checkpoint")
    if must_stop and given.at_sigterm:
        dist.barrier()
        sys.exit(1)  # after 0, torch would not restart this worker
    if must_stop:
        worker.saved(wait=True)

if rank == 0:
    Path("weights").write_text(json.dumps(torch.nn.utils.parameters_to_vector(model.parameters()).tolist()))
dist.barrier()
dist.destroy_process_group()
