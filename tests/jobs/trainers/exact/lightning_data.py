"""The datasets, samplers and loaders of the sweep's job for Lightning."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

import lightning
import numpy
import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset, Sampler

from tests.jobs.trainers.exact.configurations import BATCH_SIZE
from tests.jobs.trainers.exact.tensors import draw_noise, seeded


class Rows(Dataset):
    def __init__(self, count: int, *, has_noise: bool = False) -> None:
        self.rows = torch.randn(count, 3, generator=seeded(count))
        self.has_noise = has_noise

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, index: int) -> torch.Tensor:
        if self.has_noise:
            return self.rows[index] + 0.1 * draw_noise()
        return self.rows[index]


BUFFERS = {None: None, "large": torch.zeros(9 * 2**20, dtype=torch.uint8), "objects": deque([numpy.arange(3)])}


class Stream(IterableDataset):
    """One rank's share of the rows. Its state differs between the ranks."""

    def __init__(self, rows: Rows, rank: int, ranks: int, buffer: object) -> None:
        self.rows = rows
        self.buffer = buffer
        self.rank = rank
        self.ranks = ranks
        self.next_index = rank

    def __iter__(self) -> Iterator[torch.Tensor]:
        while self.next_index < len(self.rows):
            self.next_index += self.ranks
            yield self.rows[self.next_index - self.ranks]
        self.next_index = self.rank

    def state_dict(self) -> dict:
        return {"next_index": self.next_index, "buffer": self.buffer}

    def load_state_dict(self, state: dict) -> None:
        self.next_index = state["next_index"]


class RecipeBatches:
    """As in ``examples/recipes/with_lightning.py``, the position in the data follows from the trainer's step."""

    batch_size = BATCH_SIZE

    def __init__(self, rows: int, trainer: lightning.Trainer) -> None:
        self.rows = rows
        self.trainer = trainer

    def __len__(self) -> int:
        return self.rows // (BATCH_SIZE * self.trainer.world_size)

    def __iter__(self) -> Iterator[list[int]]:
        epoch, done = divmod(self.trainer.global_step, len(self))
        batches = torch.randperm(self.rows, generator=seeded(epoch)).split(BATCH_SIZE * self.trainer.world_size)
        for batch in batches[done : len(self)]:
            yield batch[self.trainer.global_rank :: self.trainer.world_size].tolist()


class RecipeLoader(DataLoader):
    def state_dict(self) -> dict:
        return {}

    def load_state_dict(self, _state: dict) -> None:
        pass


class SubclassedSampler(DistributedSampler):
    """Its order follows from the epoch, but we cannot know that of a subclass."""


class DrawingSampler(Sampler):
    """Draws its order from the global generator. With DDP, Lightning divides that order among the ranks."""

    def __init__(self, rows: int) -> None:
        self.rows = rows

    def __len__(self) -> int:
        return self.rows

    def __iter__(self) -> Iterator[int]:
        return iter(torch.randperm(self.rows).tolist())


class DrawnBatches:
    """A batch sampler that draws as soon as it is started, and so before the loader draws a seed for its processes."""

    def __init__(self, rows: int, trainer: lightning.Trainer) -> None:
        self.rows = rows
        self.rank = trainer.global_rank
        self.ranks = trainer.world_size

    def __len__(self) -> int:
        return self.rows // (BATCH_SIZE * self.ranks)

    def __iter__(self) -> Iterator[list[int]]:
        batches = torch.randperm(self.rows).split(BATCH_SIZE)[self.rank :: self.ranks]
        return iter([batch.tolist() for batch in batches[: len(self)]])
