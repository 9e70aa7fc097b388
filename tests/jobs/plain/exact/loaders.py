"""The datasets, samplers and loaders of a drawn training."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from itertools import batched

import numpy
import torch
from torch.utils import data
from torchdata.stateful_dataloader import StatefulDataLoader

from tests.jobs.plain.exact.configurations import BATCH_SIZE, LOADERS_WITHOUT_TORCH, Configuration
from tests.jobs.trainers.exact.tensors import draw_noise, seeded

FEATURES = 6
POOL = 99
"""The number of samples from which a subset or a random batch is taken."""


def load_sample(index: int, augment: bool) -> torch.Tensor:
    sample = torch.randn(FEATURES, generator=seeded(index))
    return sample + 0.1 * draw_noise() if augment else sample


class Samples(data.Dataset):
    def __init__(self, count: int, augment: bool) -> None:
        self.count = count
        self.augment = augment

    def __len__(self) -> int:
        return self.count

    def __getitem__(self, index: int) -> torch.Tensor:
        return load_sample(int(index), self.augment)


class Stream(data.IterableDataset):
    """It has no length, and other samples for each rank and epoch."""

    def __init__(self, count: int, augment: bool, rank: int) -> None:
        self.count = count
        self.augment = augment
        self.rank = rank
        self.epoch = 0

    def __iter__(self) -> Iterator[torch.Tensor]:
        batches = list(batched(range(self.count), BATCH_SIZE, strict=True))
        if worker := data.get_worker_info():
            batches = batches[worker.id :: worker.num_workers]

        for batch in batches:
            for index in batch:
                yield load_sample(index + 100 * self.rank + 1000 * self.epoch, self.augment)


class OwnSampler(data.Sampler):
    """Draws from Python's global generator as soon as it is asked for an iterator."""

    def __init__(self, count: int) -> None:
        self.count = count

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[int]:
        return iter(random.sample(range(self.count), self.count))


class SamplerWithState(OwnSampler):
    """Its order depends on how many passes it has begun."""

    passes = 0

    def __iter__(self) -> Iterator[int]:
        self.passes += 1
        yield from random.Random(self.passes).sample(range(self.count), self.count)

    def state_dict(self) -> dict[str, int]:
        return {"passes": self.passes}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.passes = state["passes"]


class EagerBatchSampler(data.Sampler):
    """Unlike torch's ``BatchSampler``, it draws before the loader has drawn its own seed."""

    def __init__(self, count: int) -> None:
        self.count = count

    def __len__(self) -> int:
        return self.count // BATCH_SIZE

    def __iter__(self) -> Iterator[list[int]]:
        return iter(torch.randperm(self.count).view(-1, BATCH_SIZE).tolist())


class Data:
    """The batches of one rank. Ranks that work on the same batches have the same ``rank`` here."""

    def __init__(self, configuration: Configuration, rank: int) -> None:
        self.configuration = configuration
        self.rank = rank
        self.count = configuration.batches * BATCH_SIZE
        self.generator = seeded(5 + rank) if configuration.generator else None
        self.loader = None if configuration.data in LOADERS_WITHOUT_TORCH else self._make_loader()
        self.held_out = self._make_held_out_loader()

    def named_parts(self) -> dict[str, object]:
        """Return what the script names in the dict of ``Checkpoints``."""
        parts = {}
        if self.configuration.generator == "named":
            parts["order"] = self.generator
        if self.configuration.data == "sampler with state":
            parts["sampler"] = self.loader.sampler

        # Without our enumerate(), nothing but the dict shows us the generators of a loader.
        if self.configuration.loop == "epochs":
            parts["order"] = self.generator
            if self.configuration.data in ("sampler with generator", "stateful"):  # torchdata's sampler makes one
                parts["sampler"] = self.loader.sampler.generator
        return parts

    def begin_epoch(self, epoch: int) -> Iterable[torch.Tensor]:
        """Do what a script does above its pass, and return the loader."""
        if self.configuration.generator == "seeded each epoch":
            self.generator.manual_seed(epoch)

        match self.configuration.data:
            case "list":
                return [self.draw_batch() for _ in range(self.configuration.batches)]
            case "python generator":
                return (self.draw_batch() for _ in range(self.configuration.batches))
            case "subset each epoch":
                self.loader = self._make_loader()
            case "distributed":
                self.loader.sampler.set_epoch(epoch)
            case "stream" | "stateful stream" if not self.configuration.persistent:  # such processes would not see it
                self.loader.dataset.epoch = epoch
        return self.loader

    def draw_batch(self) -> torch.Tensor:
        indices = random.sample(range(POOL), BATCH_SIZE)
        return torch.stack([load_sample(index, self.configuration.augment) for index in indices])

    def _make_loader(self) -> data.DataLoader:
        configuration = self.configuration
        kind = StatefulDataLoader if configuration.data.startswith("stateful") else data.DataLoader
        dataset = self._make_dataset()
        options = self._options_of_processes(configuration.workers)
        options |= {"persistent_workers": configuration.persistent, "generator": self.generator}

        if configuration.data == "eager batch sampler":
            return kind(dataset, batch_sampler=EagerBatchSampler(self.count), **options)
        if isinstance(dataset, Stream):
            return kind(dataset, BATCH_SIZE, **options)
        sampler = self._make_sampler(dataset)
        return kind(dataset, BATCH_SIZE, sampler=sampler, shuffle=sampler is None, **options)

    def _make_dataset(self) -> data.Dataset:
        augment = self.configuration.augment
        match self.configuration.data:
            case "stream" | "stateful stream":
                return Stream(self.count, augment, self.rank)
            case "subset each epoch":
                return data.Subset(Samples(POOL, augment), numpy.random.permutation(POOL)[: self.count])
            case "distributed":
                return Samples(self.count * self._replicas, augment)
        return Samples(self.count, augment)

    def _make_sampler(self, dataset: data.Dataset) -> data.Sampler | None:
        match self.configuration.data:
            case "distributed":
                return data.DistributedSampler(dataset, self._replicas, self.rank)
            case "replacement":
                return data.RandomSampler(dataset, replacement=True, generator=self.generator)
            case "weighted":
                return data.WeightedRandomSampler(range(1, self.count + 1), self.count, generator=self.generator)
            case "sampler with generator":
                return data.RandomSampler(dataset, generator=seeded(50 + self.rank))
            case "own sampler":
                return OwnSampler(self.count)
            case "sampler with state":
                return SamplerWithState(self.count)
        return None

    def _make_held_out_loader(self) -> data.DataLoader:
        """It never keeps its processes: it would draw their seed only once, which the promise excludes."""
        generator = self.generator if self.configuration.generator == "shared with evaluation" else None
        options = self._options_of_processes(1 if self.configuration.persistent else 0)
        return data.DataLoader(Samples(2 * BATCH_SIZE, augment=False), BATCH_SIZE, generator=generator, **options)

    @property
    def _replicas(self) -> int:
        return self.configuration.ranks // self.configuration.tensor_ranks

    @staticmethod
    def _options_of_processes(count: int) -> dict[str, object]:
        return {"num_workers": count, "multiprocessing_context": "fork" if count else None}
