"""Trains the GPT, and saves with torch's ``async_save``. It knows nothing of rdzv-core."""

import shutil
from pathlib import Path
from threading import Thread

import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from gpt import Training, parse
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

given = parse()
training = Training(given)
saving_group = dist.new_group(backend="gloo")
folder = Path(given.folder)


def read_state() -> dict:
    weights, moments = get_state_dict(training.model, training.optimizer)
    return {"weights": weights, "moments": moments}


def list_complete_steps() -> list[int]:
    return sorted(int(index.parent.name) for index in folder.glob("*/.metadata"))


def delete_old_checkpoints() -> None:
    for step in list_complete_steps()[:-2]:
        shutil.rmtree(folder / str(step), ignore_errors=True)


done = max(list_complete_steps(), default=0)
if done:
    dcp.load(state := read_state(), checkpoint_id=folder / str(done))
    set_state_dict(
        training.model, training.optimizer, model_state_dict=state["weights"], optim_state_dict=state["moments"]
    )

running_save = None
for step in range(done + 1, given.steps + 1):
    training.run_step(step)
    if step % given.every == 0:
        if running_save:
            running_save.result()
        running_save = dcp.async_save(read_state(), checkpoint_id=folder / str(step), process_group=saving_group)
        if dist.get_rank() == 0:
            Thread(target=delete_old_checkpoints).start()

if running_save:
    running_save.result()
