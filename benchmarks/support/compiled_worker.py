"""Evaluates a deep, narrow transformer that ``torch.compile`` has turned into one long function.

Its arguments are the layers and the seconds. It writes the share of its other threads in its CPU time to ``share``.
"""

import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional

WIDTH = 16


class Layer(nn.Module):
    """Attention, and a gated feed-forward network."""

    def __init__(self) -> None:
        super().__init__()
        self.first_norm, self.second_norm = nn.RMSNorm(WIDTH), nn.RMSNorm(WIDTH)
        self.query, self.key, self.value, self.out = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(4))
        self.gate, self.up, self.down = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(3))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        """Return the tokens for the next layer."""
        normed = self.first_norm(tokens)
        parts = self.query(normed), self.key(normed), self.value(normed)
        tokens = tokens + self.out(functional.scaled_dot_product_attention(*parts, is_causal=True))

        normed = self.second_norm(tokens)
        return tokens + self.down(functional.silu(self.gate(normed)) * self.up(normed))


@torch.no_grad()
def main() -> None:
    """Compile, evaluate, and write the share."""
    layers, seconds = int(sys.argv[1]), float(sys.argv[2])
    dist.init_process_group("gloo")
    # Inductor's function is about as long, but its kernels need a C++ compiler and minutes.
    model = torch.compile(nn.Sequential(*(Layer() for _ in range(layers))), backend="aot_eager")
    tokens = torch.randn(2, 8, WIDTH)
    model(tokens)

    end = time.monotonic() + seconds
    main_before, all_before = time.thread_time(), time.process_time()
    while time.monotonic() < end:
        model(tokens)
    share = 1 - (time.thread_time() - main_before) / (time.process_time() - all_before)
    Path("share").write_text(str(share))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
