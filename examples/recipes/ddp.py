"""Plain DDP that ends with the same model after any restart. Run it with torchrun, in a folder that all nodes share."""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from rdzv_core import worker

STEPS = int(sys.argv[1]) if len(sys.argv) > 1 else 60
GLOBAL_BATCH = 48
SAVE_EVERY = 10
CHECKPOINT = Path("checkpoint.pt")

rank = int(os.environ["RANK"])
world = int(os.environ["WORLD_SIZE"])
if GLOBAL_BATCH % world:
    sys.exit(f"{world} workers cannot share a global batch of {GLOBAL_BATCH}. Change --nnodes, or the batch.")

# In a GPU job, require CUDA: keep only the first branch. Otherwise a host whose CUDA cannot start picks gloo while its
# peers pick NCCL, and all of them hang.
if torch.cuda.is_available():
    device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}")
    torch.cuda.set_device(device)
    dist.init_process_group("nccl")
else:
    device = torch.device("cpu")
    dist.init_process_group("gloo")

torch.manual_seed(0)
inputs = torch.randn(960, 8)
targets = inputs.sum(dim=1, keepdim=True).abs()
model = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.GELU(), torch.nn.Linear(32, 1)).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, step_size=25, gamma=0.5)
parts = {"model": model, "optimizer": optimizer, "schedule": schedule}


def samples_of(step):
    """Return this rank's sample indices for a step. The global batch does not depend on the world size."""
    epoch, index = divmod(step, len(inputs) // GLOBAL_BATCH)
    order = torch.randperm(len(inputs), generator=torch.Generator().manual_seed(epoch))
    global_batch = order[index * GLOBAL_BATCH : (index + 1) * GLOBAL_BATCH]
    return global_batch[rank::world]


def save(step):
    """Write under another name first, so that the checkpoint is always whole."""
    draft = CHECKPOINT.with_suffix(".draft")
    with draft.open("wb") as file:
        torch.save({"step": step, **{name: part.state_dict() for name, part in parts.items()}}, file)
        file.flush()
        os.fsync(file.fileno())
    draft.replace(CHECKPOINT)


# Resume from the checkpoint, if there is one. A restart repeats the same command.
step = 0
os.listdir(CHECKPOINT.parent)  # on NFS, this shows what other nodes have just saved
if CHECKPOINT.exists():
    state = torch.load(CHECKPOINT, map_location="cpu")
    step = state["step"]
    for name, part in parts.items():
        part.load_state_dict(state[name])

# With local disks, each node would have another checkpoint.
step_of_rank = torch.zeros(world, dtype=torch.int64, device=device)
step_of_rank[rank] = step
dist.all_reduce(step_of_rank)
steps = step_of_rank.unique().tolist()
if len(steps) > 1:
    sys.exit(f"The ranks would resume from different steps: {steps}. All nodes must share the checkpoint folder.")
if rank == 0:
    print(f"world size {world}, steps done: {step}", flush=True)

parallel = torch.nn.parallel.DistributedDataParallel(model)
while step < STEPS:
    samples = samples_of(step)
    optimizer.zero_grad()
    outputs = parallel(inputs[samples].to(device))
    loss = torch.nn.functional.mse_loss(outputs, targets[samples].to(device))
    loss.backward()
    optimizer.step()
    schedule.step()
    step += 1

    # A notice is the warning before a planned restart or a preemption.
    has_notice = torch.tensor(int(worker.notice() is not None), device=device)
    dist.all_reduce(has_notice)  # workers may first see a notice in different steps
    if has_notice or step % SAVE_EVERY == 0 or step == STEPS:
        worker.progress(pause=600)  # a save of up to ten minutes is not a hang
        if rank == 0:
            save(step)
        dist.barrier()  # the other ranks wait here, within their pause

    worker.progress(step)  # also ends the pause, which would otherwise hide a hang in the next step
    if has_notice:
        worker.saved(wait=True)  # until the launcher stops this worker

worker.progress(pause=600)  # for the final evaluation
if rank == 0:
    with torch.no_grad():
        loss = torch.nn.functional.mse_loss(model(inputs.to(device)).cpu(), targets)
    print(f"step {step}: loss {loss:.4f}")
dist.barrier()
dist.destroy_process_group()
