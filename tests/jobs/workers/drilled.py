"""A script for ``rdzv drill`` whose steps never give the same bits twice. It has dropout, float16 and a scaler.

It resumes correctly unless ``--forget`` names a part whose state it loses in a resume.
"""

from __future__ import annotations

import argparse
import os
import sys

import torch
import torch.distributed as dist
from cards import take_card
from torch import nn

from rdzv_core.worker.checkpoints import Checkpoints

STEPS, SAVE_EVERY = 200, 10
WORDS, WIDTH, BATCH_SIZE = 16, 32, 4


def average_by_word(values: torch.Tensor, words: torch.Tensor) -> torch.Tensor:
    """On a GPU, the rounding depends on the order of atomic additions. A CPU imitates that with a random order."""
    values, words = values.flatten(0, -2).float(), words.flatten()
    if values.is_cpu:
        generator = torch.Generator()
        generator.seed()  # from the system, so that no checkpoint can restore it
        order = torch.randperm(len(words), generator=generator)
        values, words = values[order], words[order]
    return values.new_zeros(WORDS, WIDTH).index_add(0, words, values) * WORDS / len(words)


def is_deterministic(device: torch.device, length: int) -> bool:
    values = torch.randn(BATCH_SIZE, length, WIDTH, device=device)
    words = torch.randint(WORDS, (BATCH_SIZE, length), device=device)
    first = average_by_word(values, words)
    return all(torch.equal(first, average_by_word(values, words)) for _ in range(100))


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(WORDS, WIDTH)
        self.block = nn.TransformerEncoderLayer(WIDTH, nhead=2, dim_feedforward=WIDTH, dropout=0.1, batch_first=True)
        self.head = nn.Linear(WIDTH, WORDS)

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        with torch.autocast(words.device.type, torch.float16):
            values = self.block(self.embedding(words))
            return self.head(values + average_by_word(values, words)[words]).float()


def join_group() -> torch.device:
    if not torch.cuda.is_available():
        dist.init_process_group("gloo")
        return torch.device("cpu")
    device = take_card(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl", device_id=device)
    return device


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--forget", choices=["optimizer", "scheduler", "scaler", "temperature"])
    arguments = parser.parse_args()

    device = join_group()
    length = 512 if device.type == "cuda" else 16  # a GPU must spread a sum over many blocks
    torch.manual_seed(dist.get_rank())
    if is_deterministic(device, length):
        sys.exit("The sums on this device are deterministic, so the drill would meet no noise.")

    model = nn.parallel.DistributedDataParallel(Model().to(device))
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    scaler = torch.amp.GradScaler(device.type, init_scale=256, growth_interval=7)
    temperature = {"value": 20.0}

    parts = {"scheduler": scheduler, "scaler": scaler, "temperature": temperature}
    parts.pop(arguments.forget, None)
    checkpoints = Checkpoints("checkpoints", {"model": model, "optimizer": optimizer, **parts}, every=SAVE_EVERY)

    for steps_since_start, _ in enumerate(checkpoints.steps(STEPS)):
        # Checkpoints refuses a dict without the optimizer, so that fault needs another form.
        if arguments.forget == "optimizer" and steps_since_start == 0:
            optimizer.state.clear()

        words, targets = torch.randint(WORDS, (2, BATCH_SIZE, length)).to(device)
        scores = model(words) / temperature["value"]
        temperature["value"] = max(1.0, 0.9 * temperature["value"])

        optimizer.zero_grad()
        scaler.scale(nn.functional.cross_entropy(scores.flatten(0, 1), targets.flatten())).backward()
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
