"""FSDP2 that saves in the background, and ends with the same model after any restart.

Run it with torchrun, in a folder that all nodes share.
"""

import os
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from rdzv_core import worker

STEPS = int(sys.argv[1]) if len(sys.argv) > 1 else 60
GLOBAL_BATCH = 48
SAVE_SHARE = 0.1  # the share of the time in which a save may be running; a running save slows the training down
LONGEST_SAVE = 600  # seconds; a save that takes up to this long is not a hang
LATEST_FIRST_SAVE = 120  # seconds after a resume; a load from cold storage can take much longer than a save
CHECKPOINTS = Path("checkpoints")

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
model = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.GELU(), torch.nn.Linear(32, 1))
mesh = init_device_mesh(device.type, (world,))
for module in (model[0], model[2], model):
    fully_shard(module, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, step_size=25, gamma=0.5)

save_group = dist.new_group(backend="gloo")  # a save's collectives must not mix with the training's collectives
background = ThreadPoolExecutor(max_workers=1)


def samples_of(step):
    """Return this rank's sample indices for a step. The global batch does not depend on the world size."""
    epoch, index = divmod(step, len(inputs) // GLOBAL_BATCH)
    order = torch.randperm(len(inputs), generator=torch.Generator().manual_seed(epoch))
    global_batch = order[index * GLOBAL_BATCH : (index + 1) * GLOBAL_BATCH]
    return global_batch[rank::world]


def state_after(step):
    weights, moments = get_state_dict(model, optimizer)
    return {"step": step, "model": weights, "optimizer": moments, "schedule": schedule.state_dict()}


def start_save(step):
    """Copy the state to CPU memory, and write it in the background. Return a future for finish_save()."""
    started_at = time.monotonic()
    folder = CHECKPOINTS / f"step-{step:09}"
    writing = dcp.async_save(state_after(step), checkpoint_id=folder, process_group=save_group)

    # Older versions do not copy tensors that are already on the CPU, so the next step would change the checkpoint.
    if torch.__version__ < "2.7":  # torch compares this as a version, not as text
        writing.result()
    return background.submit(finish_save, writing, folder, started_at)


def finish_save(writing, folder, started_at):
    """Wait until the checkpoint is complete, and delete the older ones. Return the time at which to save again."""
    # Each worker writes its shard. When all have, torch adds the file .metadata by a rename.
    writing.result()  # raises if the write has failed on any rank

    if rank == 0:
        for older in CHECKPOINTS.glob("step-*"):
            if older < folder:  # with their leading zeros, the names sort by step
                shutil.rmtree(older)

    seconds = time.monotonic() - started_at
    return started_at + seconds / SAVE_SHARE


# Resume from the newest complete checkpoint, if there is one. A restart repeats the same command.
complete = [metadata.parent for metadata in CHECKPOINTS.glob("step-*/.metadata")]
newest = max(complete, default=None)
step = int(newest.name.removeprefix("step-")) if newest else 0

# With local disks, each node would have another checkpoint.
step_of_rank = torch.zeros(world, dtype=torch.int64, device=device)
step_of_rank[rank] = step
dist.all_reduce(step_of_rank)
steps = step_of_rank.unique().tolist()
if len(steps) > 1:
    sys.exit(f"The ranks would resume from different steps: {steps}. All nodes must share the checkpoint folder.")

next_save_at = 0.0  # the first save follows the first step, and shows how long a save takes
if newest:
    state = state_after(0)  # load() fills this in
    load_started_at = time.monotonic()
    dcp.load(state, checkpoint_id=newest)  # cuts the shards anew for this world
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    schedule.load_state_dict(state["schedule"])

    # Assume that a save takes as long as the load. With a save right after each restart, a job that always crashes at
    # the same step would seem to make progress, and use up its restarts.
    load_seconds = time.monotonic() - load_started_at
    next_save_at = time.monotonic() + min(load_seconds / SAVE_SHARE, LATEST_FIRST_SAVE)

saving = None  # the future of the running save
overdue_at = 0.0
while step < STEPS:
    samples = samples_of(step)
    optimizer.zero_grad()
    outputs = model(inputs[samples].to(device))
    loss = torch.nn.functional.mse_loss(outputs, targets[samples].to(device))
    loss.backward()
    optimizer.step()
    schedule.step()
    step += 1

    # Wait for an overdue save. If the storage is stuck, the job would otherwise keep training without checkpoints.
    if saving is not None and (saving.done() or time.monotonic() > overdue_at):
        next_save_at = saving.result()  # raises if the save has failed
        saving = None

    # A notice is the warning before a planned restart or a preemption.
    has_notice = worker.notice() is not None
    is_too_early = saving is not None or time.monotonic() < next_save_at
    votes = torch.tensor([has_notice, is_too_early], dtype=torch.int64, device=device)
    dist.all_reduce(votes)  # workers may see a notice, or the end of a save, in different steps
    has_notice, is_too_early = votes.tolist()

    if has_notice or step == STEPS:
        worker.progress(pause=2 * LONGEST_SAVE)
        if saving is not None:
            saving.result()  # one save at a time
        start_save(step).result()
    elif not is_too_early:
        worker.progress(pause=LONGEST_SAVE)  # for the copy to CPU memory
        saving = start_save(step)
        overdue_at = time.monotonic() + LONGEST_SAVE

    worker.progress(step)  # also ends the pause, which would otherwise hide a hang in the next step
    if has_notice:
        worker.saved(wait=True)  # until the launcher stops this worker

worker.progress(pause=600)  # for the final evaluation
with torch.no_grad():
    loss = torch.nn.functional.mse_loss(model(inputs.to(device)).cpu(), targets)  # needs the shards of all workers
if rank == 0:
    print(f"step {step}: loss {loss:.4f}")
dist.barrier()
dist.destroy_process_group()
