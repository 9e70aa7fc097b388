"""The training of recovery/whole_cost.py: a GPT with DDP and AdamW. The scripts gpt_*.py add their saves."""

import argparse
import os
import time
from datetime import timedelta

import torch
import torch.distributed as dist
from progress import Progress
from torch import nn

WORDS = 1024


class Gpt(nn.Module):
    def __init__(self, width: int, layers: int) -> None:
        super().__init__()
        block = nn.TransformerEncoderLayer(width, width // 64, 4 * width, 0.0, batch_first=True, norm_first=True)
        self.words = nn.Embedding(WORDS, width)
        self.blocks = nn.TransformerEncoder(block, layers, nn.LayerNorm(width), enable_nested_tensor=False)
        self.scores = nn.Linear(width, WORDS)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        """Return the loss of predicting each next token."""
        mask = nn.Transformer.generate_square_subsequent_mask(tokens.shape[1] - 1, tokens.device)
        scores = self.scores(self.blocks(self.words(tokens[:, :-1]), mask, is_causal=True))
        return nn.functional.cross_entropy(scores.flatten(0, 1), tokens[:, 1:].flatten())


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("folder")
    for option in ("--steps", "--every", "--width", "--layers"):
        parser.add_argument(option, type=int, required=True)
    parser.add_argument("--step-seconds", type=float, required=True)
    return parser.parse_args()


class Training:
    """Creating it joins the process group, and builds the model. All nodes share the first GPU, if there is one."""

    def __init__(self, given: argparse.Namespace) -> None:
        self._step_seconds = given.step_seconds
        self._progress = Progress()
        self._device = torch.device("cuda:0" if torch.cuda.is_available() else "cpu")
        os.environ["NCCL_HOSTID"] = os.environ["RDZV_TEST_NODE"]  # NCCL lets only separate hosts share a GPU
        dist.init_process_group("nccl" if torch.cuda.is_available() else "gloo", timeout=timedelta(seconds=10))

        torch.manual_seed(0)
        with self._device:
            self.model = nn.parallel.DistributedDataParallel(Gpt(given.width, given.layers))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4, fused=True)

    def run_step(self, step: int) -> None:
        """Learn to count. Then sleep for the rest of the step's time, as a worker waits for its GPU."""
        due = time.monotonic() + self._step_seconds
        generator = torch.Generator().manual_seed(step * dist.get_world_size() + dist.get_rank())
        tokens = (torch.randint(WORDS, (1, 1), generator=generator) + torch.arange(17)) % WORDS

        self.optimizer.zero_grad()
        loss = self.model(tokens.to(self._device))
        loss.backward()
        self.optimizer.step()
        dist.all_reduce(total := loss.detach())
        total_loss = total.item()

        time.sleep(max(0.0, due - time.monotonic()))
        self._progress.say("step", step=step, life=self._progress.life, loss=total_loss)
