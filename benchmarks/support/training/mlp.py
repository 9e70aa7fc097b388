"""Train three linear layers."""

import torch
from loop import train
from torch import nn

train(
    lambda: nn.Sequential(nn.Linear(256, 512), nn.GELU(), nn.Linear(512, 512), nn.GELU(), nn.Linear(512, 8)),
    lambda model: nn.functional.cross_entropy(model(torch.randn(16, 256)), torch.randint(8, (16,))),
)
