"""Spends most of its start-up on imports."""

import time

import torch

from rdzv_core import worker

optimizer = torch.optim.AdamW(torch.nn.Linear(4, 1).parameters())  # this imports much more of torch
for count in range(3000):
    time.sleep(0.1)  # one step of training
    worker.progress()
    if count == 0:
        print("training", flush=True)
