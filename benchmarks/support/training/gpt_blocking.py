"""Trains the GPT, and lets rank 0 write, sync and rename one file. It knows nothing of rdzv-core."""

import os
from pathlib import Path

import torch
import torch.distributed as dist
from gpt import Training, parse

given = parse()
training = Training(given)
checkpoint, draft = Path(given.folder, "state.pt"), Path(given.folder, "draft.pt")

done = 0
if checkpoint.exists():
    done, weights, moments = torch.load(checkpoint, map_location="cpu")
    training.model.load_state_dict(weights)
    training.optimizer.load_state_dict(moments)

for step in range(done + 1, given.steps + 1):
    training.run_step(step)
    if step % given.every == 0 and dist.get_rank() == 0:
        with draft.open("wb") as file:
            torch.save((step, training.model.state_dict(), training.optimizer.state_dict()), file)
            file.flush()
            os.fsync(file.fileno())
        draft.replace(checkpoint)
