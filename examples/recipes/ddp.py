"""Plain DDP that ends with the same model after any restart. Run it with torchrun, in a folder that all nodes share."""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from rdzv_core import worker

STEPS = int(sys.argv[1]) if len(sys.argv) > 1 else 60
GLOBAL_BATCH, SAVE_EVERY = 48, 10
CHECKPOINT = Path("checkpoint.pt")

rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
if GLOBAL_BATCH % world:
    sys.exit(f"{world} workers cannot share a global batch of {GLOBAL_BATCH}. Change --nnodes, or the batch.")
device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu")
if device.type == "cuda":
    torch.cuda.set_device(device)
dist.init_process_group("nccl" if device.type == "cuda" else "gloo")

torch.manual_seed(0)
inputs = torch.randn(960, 8)
targets = inputs.sum(dim=1, keepdim=True).abs()
model = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.GELU(), torch.nn.Linear(32, 1)).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, step_size=25, gamma=0.5)
parts = {"model": model, "optimizer": optimizer, "schedule": schedule}


def samples_of(step):
    """Return this rank's sample indices for a step. The global batch does not depend on the world size."""
    epoch, place = divmod(step, len(inputs) // GLOBAL_BATCH)
    order = torch.randperm(len(inputs), generator=torch.Generator().manual_seed(epoch))
    return order[place * GLOBAL_BATCH : (place + 1) * GLOBAL_BATCH][rank::world]


def save(step):
    """Write under another name first, so that the checkpoint is always whole."""
    draft = CHECKPOINT.with_suffix(".draft")
    with draft.open("wb") as file:
        torch.save({"step": step, **{name: part.state_dict() for name, part in parts.items()}}, file)
        file.flush()
        os.fsync(file.fileno())
    draft.replace(CHECKPOINT)


step = 0
if CHECKPOINT.exists():
    state = torch.load(CHECKPOINT, map_location="cpu")
    step = state["step"]
    for name, part in parts.items():
        part.load_state_dict(state[name])
found = torch.zeros(world, dtype=torch.int64, device=device)
found[rank] = step
dist.all_reduce(found)
if len(steps := found.unique().tolist()) > 1:
    sys.exit(f"The ranks would resume from different steps: {steps}. All nodes must share the checkpoint folder.")
if rank == 0:
    print(f"world size {world}, steps done: {step}", flush=True)

parallel = torch.nn.parallel.DistributedDataParallel(model)
while step < STEPS:
    mine = samples_of(step)
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(parallel(inputs[mine].to(device)), targets[mine].to(device)).backward()
    optimizer.step()
    schedule.step()
    step += 1
    worker.progress(step)

    has_notice = torch.tensor(int(worker.notice() is not None), device=device)
    dist.all_reduce(has_notice)  # workers may first see a notice in different steps
    if has_notice or step % SAVE_EVERY == 0 or step == STEPS:
        worker.progress(pause=600)
        if rank == 0:
            save(step)
    if has_notice:
        worker.saved(wait=True)

if rank == 0:
    with torch.no_grad():
        print(f"step {step}: loss {torch.nn.functional.mse_loss(model(inputs.to(device)).cpu(), targets):.4f}")
dist.barrier()
dist.destroy_process_group()
