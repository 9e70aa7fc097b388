"""Train a small network to read noisy digits, on as many nodes as there are.

An ordinary program for torchrun. What makes it elastic is three habits, marked (1) to (3): it takes rank and
world size as it finds them, it begins where the last checkpoint ended, and it writes checkpoints so that a crash
in the middle leaves the previous one whole. Two more, (4) and (5), are optional: it reports its progress, and it saves
when a node is about to leave or to join.
"""

from __future__ import annotations

import argparse
import io
import json
import os
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from digits import SIDE, draw
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from rdzv_core import worker

BATCH = 240
"""Images per step in all, so that the world size does not change what is learnt; divisible by 1 to 6."""


class EventLog:
    """A node's diary: what its worker does, as one JSON line per event. The demo reads it."""

    def __init__(self, folder: Path) -> None:
        self.node = os.environ.get("DEMO_NODE", f"{os.uname().nodename}-{os.environ['LOCAL_RANK']}")
        self._path = folder / f"node-{self.node}.jsonl"

    def write(self, event: str, **facts: Any) -> None:
        """Append one line; ``at`` is this machine's monotonic clock in seconds."""
        line = json.dumps({"at": time.monotonic(), "node": self.node, "event": event, **facts})
        with self._path.open("a") as file:
            file.write(line + "\n")


def build_network() -> nn.Module:
    """One layer of convolutions and one of weights: enough to read nineteen of twenty digits."""
    return nn.Sequential(
        nn.Unflatten(1, (1, SIDE)),
        nn.Conv2d(1, 16, kernel_size=5),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(16 * 4 * 4, 10),
    )


def load(path: Path) -> dict[str, Any]:
    """(2) The last checkpoint as rank 0 finds it, the same for everybody; a fresh start if there is none."""
    saved = bytearray()
    os.listdir(path.parent)  # on NFS, this shows what other nodes have just saved
    if dist.get_rank() == 0 and path.exists():
        saved = bytearray(path.read_bytes())

    size = torch.tensor(len(saved))
    dist.broadcast(size, 0)
    if not size:
        return {"step": 0, "round": 0, "model": None, "optimizer": None}

    if dist.get_rank() != 0:
        saved = bytearray(int(size))  # room for rank 0's bytes
    dist.broadcast(torch.frombuffer(saved, dtype=torch.uint8), 0)  # broadcast_object_list would need NumPy
    return torch.load(io.BytesIO(saved), weights_only=True)


def save(path: Path, **state: Any) -> None:
    """(3) Write beside, then rename: whoever looks sees the old checkpoint or the new one, never half of one."""
    draft = path.with_suffix(".new")
    with draft.open("wb") as file:
        torch.save(state, file)
        file.flush()
        os.fsync(file.fileno())  # so that the checkpoint survives a power loss
    draft.replace(path)


def accuracy_of(network: nn.Module, images: torch.Tensor, labels: torch.Tensor) -> float:
    """The share of the images that the network reads correctly."""
    with torch.no_grad():
        is_correct = network(images).argmax(1) == labels
    return is_correct.float().mean().item()


def any_worker_has_notice() -> bool:
    """(5) Whether a restart is planned. Workers learn it at different times, but must save at the same step."""
    count = torch.tensor(int(worker.notice() is not None))
    dist.all_reduce(count)
    return bool(count)


def pace(folder: Path) -> float:
    """The least seconds for a step: what the file ``pace`` says, for people who want to watch; 0 without it."""
    try:
        return float((folder / "pace").read_text())
    except (FileNotFoundError, ValueError):
        return 0.0


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--folder", type=Path, required=True, help="shared by all nodes: checkpoint and diaries")
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--checkpoint-every", type=int, default=10, help="steps between checkpoints")
    return parser.parse_args()


def main() -> None:
    """Train to the last step, however often the round changes on the way."""
    arguments = parse_arguments()
    arguments.folder.mkdir(parents=True, exist_ok=True)
    events = EventLog(arguments.folder)
    events.write("begun", pid=os.getpid())

    torch.set_num_threads(1)
    torch.manual_seed(0)
    images, labels = draw(4000, seed=1)
    unseen_images, unseen_labels = draw(1000, seed=2)

    dist.init_process_group("gloo")
    rank, world = dist.get_rank(), dist.get_world_size()  # (1) may differ from the last time

    checkpoint = arguments.folder / "checkpoint.pt"
    state = load(checkpoint)
    network = build_network()
    optimizer = torch.optim.Adam(network.parameters(), lr=1e-2)
    if state["model"] is not None:
        network.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
    model = DistributedDataParallel(network)

    round_number = state["round"] + 1
    first_step = state["step"] + 1
    events.write("gathered", round=round_number, rank=rank, world=world, step=state["step"])

    for step in range(first_step, arguments.steps + 1):
        began = time.monotonic()
        batch = torch.randint(len(images), (BATCH,), generator=torch.Generator().manual_seed(step))
        share = batch[rank::world]
        loss = nn.functional.cross_entropy(model(images[share]), labels[share])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        worker.progress(step)  # (4) lets the launcher tell a job that hangs from one that works

        has_notice = any_worker_has_notice()
        if rank == 0:
            events.write("step", round=round_number, world=world, step=step, loss=round(loss.item(), 4))

        # The first step is saved too: the next round takes its number from the checkpoint.
        is_save_due = step % arguments.checkpoint_every == 0 or step in (first_step, arguments.steps)
        if rank == 0 and (has_notice or is_save_due):
            accuracy = accuracy_of(network, unseen_images, unseen_labels)
            save(
                checkpoint, step=step, round=round_number, model=network.state_dict(), optimizer=optimizer.state_dict()
            )
            events.write("checkpoint", step=step, accuracy=round(accuracy, 3))
            print(f"step {step} of {arguments.steps} on {world} workers: {accuracy:.0%} of unseen digits read")
        if has_notice:
            worker.saved(wait=True)  # until the launcher restarts this worker

        time.sleep(max(0.0, pace(arguments.folder) - (time.monotonic() - began)))

    dist.barrier()
    events.write("finished", step=arguments.steps)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
