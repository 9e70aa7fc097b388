"""Plays trainings of Lightning that the sweep does not draw, in one process, and writes down how each has ended.

An exception stands for a kill. An epoch has six batches, and a training has three epochs.
"""

import json
import logging
import os
import sys
import tempfile
import warnings
from contextlib import nullcontext, suppress
from itertools import batched
from pathlib import Path
from unittest import mock

import lightning
import torch
from lightning.pytorch.callbacks import BackboneFinetuning, EarlyStopping, ModelCheckpoint, StochasticWeightAveraging
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import AsyncCheckpointIO
from lightning.pytorch.utilities import CombinedLoader
from torch.utils import data
from torchdata.stateful_dataloader import StatefulDataLoader

from rdzv_core.worker.lightning import AtomicCheckpoints, RendezvousCallback, latest_checkpoint
from rdzv_training.lightning.resume import private
from tests.jobs.trainers.exact.tensors import digest, seeded
from tests.jobs.trainers.speed import silence_trainers, speed_up

ROWS = torch.randn(12, 3, generator=seeded(0))
said = []


class Listener(logging.Handler):
    def emit(self, record):
        said.append(record.getMessage())


class Kill(BaseException):
    pass


class NoisyStream(data.IterableDataset):
    def __init__(self):
        self.done = self.resumed = 0

    def __iter__(self):
        self.done, self.resumed = self.resumed, 0
        while self.done < len(ROWS):
            self.done += 1
            yield ROWS[self.done - 1] + torch.rand(())

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.resumed = state["done"]


class PlainStream(data.IterableDataset):
    def __iter__(self):
        return iter(ROWS)


class LazyLoader:
    """It reads its state only when its first batch is fetched."""

    done = resumed = 0

    def __len__(self):
        return 6

    def __iter__(self):
        self.done, self.resumed = self.resumed, 0
        for batch in ROWS.split(2)[self.done :]:
            self.done += 1
            yield batch

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.resumed = state["done"]


class CountingLoader(LazyLoader):
    """It counts its own epochs, so a needless start would change its order."""

    epoch = 0

    def __iter__(self):
        if self.resumed in (0, len(self)):
            self.epoch, self.resumed = self.epoch + 1, 0
        return (batch + self.epoch / 10 for batch in super().__iter__())

    def state_dict(self):
        return {"done": self.done, "epoch": self.epoch}

    def load_state_dict(self, state):
        self.resumed, self.epoch = state["done"], state["epoch"]


class OwnSampler(data.RandomSampler):
    """We cannot know that a subclass begins anew."""


class EagerSampler(data.Sampler):
    """It draws its order whenever it is asked for an iterator."""

    def __len__(self):
        return len(ROWS)

    def __iter__(self):
        return iter(torch.randperm(len(ROWS)).tolist())


class ByGroup(data.BatchSampler):
    """It looks at the sampler's dataset, as one that groups images by their shape does."""

    def __iter__(self):
        indices = [index for index in self.sampler if len(self.sampler.dataset[index])]
        yield from map(list, batched(indices, self.batch_size, strict=True))


class FromTheStep:
    """It resumes by itself, and always offers a whole epoch."""

    def __init__(self, trainer):
        self.trainer = trainer

    def __len__(self):
        return 6

    def __iter__(self):
        first = self.trainer.global_step
        yield from ([step % 12, 5 * step % 11] for step in range(first, first + 6))


class PreciseMomentum(torch.optim.Optimizer):
    """Like the Adafactor of Transformers, it keeps its state in float32 beside weights of any type."""

    def __init__(self, weights):
        super().__init__(weights, {})

    def step(self, closure):
        closure()
        for weight in self.param_groups[0]["params"]:
            momentum = self.state[weight].setdefault("momentum", torch.zeros_like(weight, dtype=torch.float32))
            weight.data -= 0.02 * momentum.mul_(0.9).add_(weight.grad)


class FullDisk:
    def __reduce__(self):
        raise OSError("the disk is full")


def shuffled(rows=ROWS, **options):
    return data.DataLoader(rows, 2, shuffle=True, **options)


def stateful(rows, **options):
    return StatefulDataLoader(rows, 2, **options)


PROCESS = {"num_workers": 1, "multiprocessing_context": "fork"}
LOADERS = {
    "shuffled": shuffled,
    "weighted": lambda: data.DataLoader(ROWS, 2, sampler=data.WeightedRandomSampler(range(1, 13), 12)),
    "subset": lambda: data.DataLoader(ROWS, 2, sampler=data.SubsetRandomSampler(range(12))),
    "ready batches": lambda: data.DataLoader(ROWS.split(2), None, shuffle=True),
    "two": lambda: CombinedLoader([shuffled(), data.DataLoader(ROWS[:8], 2)], "max_size_cycle"),
    "with a process": lambda: shuffled(num_workers=1),
    "stateful stream": lambda: stateful(NoisyStream()),
    "stream without a state": lambda: stateful(PlainStream()),
    "stream without a state, in a process": lambda: stateful(PlainStream(), **PROCESS),
    "eager sampler": lambda: stateful(ROWS, sampler=EagerSampler()),
    "eager sampler, and a process": lambda: stateful(ROWS, sampler=EagerSampler(), **PROCESS),
    "eager sampler, and a kept process": lambda: stateful(
        ROWS, sampler=EagerSampler(), persistent_workers=True, **PROCESS
    ),
    "stateful and weighted": lambda: stateful(ROWS, sampler=data.WeightedRandomSampler(range(1, 13), 12)),
    "grouped": lambda: StatefulDataLoader(
        ROWS, batch_sampler=ByGroup(data.DistributedSampler(ROWS, 1, 0), 2, False), **PROCESS
    ),
    "stateful and weighted, with a kept process": lambda: stateful(
        ROWS, sampler=data.WeightedRandomSampler(range(1, 13), 12), persistent_workers=True, **PROCESS
    ),
    "lazy": LazyLoader,
    "counting": CountingLoader,
    "own sampler": lambda: data.DataLoader(ROWS, 2, sampler=OwnSampler(ROWS)),
}

OPTIMIZERS = {
    "sgd": lambda weights: torch.optim.SGD(weights, lr=0.005, momentum=0.9),
    "adam": torch.optim.Adam,
    "precise": PreciseMomentum,
}

AVERAGES = {
    "ema": lambda: lightning.pytorch.callbacks.EMAWeightAveraging(decay=0.7),
    "swa": lambda: StochasticWeightAveraging(0.002, swa_epoch_start=1, annealing_epochs=2, device=None),
}


class Module(lightning.LightningModule):
    """Its hooks use a list that its steps fill, and it keeps an average of its weights."""

    def __init__(self, scene, kill):
        super().__init__()
        self.scene, self.kill, self.losses = scene, kill, []
        self.backbone = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4), torch.nn.Dropout(0.3))
        self.head = torch.nn.Linear(4, 1)
        self.register_buffer("average", torch.zeros(1, 4))
        self.generator = seeded(1) if scene.get("shares_generator") else None

    def train_dataloader(self):
        if self.generator:
            return shuffled(generator=self.generator)
        if self.scene.get("follows_step"):
            return data.DataLoader(ROWS, batch_sampler=FromTheStep(self.trainer))
        if self.scene.get("divides_samples"):
            return data.DataLoader(ROWS, 2, sampler=data.DistributedSampler(ROWS, self.trainer.world_size, 0))
        if "loader" in self.hparams:
            return self.hparams["loader"]
        return LOADERS[self.scene.get("loader", "shuffled")]()

    def val_dataloader(self):
        processes = {"num_workers": 1, "persistent_workers": True} if self.scene.get("validates_in_process") else {}
        return data.DataLoader(ROWS, 12, generator=self.generator, **processes)

    def loss(self, batch):
        batch = torch.cat(batch) if isinstance(batch, list) else batch
        return (self.head(self.backbone(batch)) - batch.prod(1, keepdim=True)).square().mean()

    def training_step(self, batch):
        if self.trainer.fit_loop.total_batch_idx == self.kill:
            raise Kill
        self.losses.append(self.loss(batch))
        return self.losses[-1]

    def on_train_batch_end(self, *_):
        self.average.lerp_(self.head.weight.detach(), 0.1)
        if self.scene.get("looks_at_batches"):
            next(iter(self.trainer.train_dataloader))

    def on_train_end(self):
        if self.scene.get("reports_end"):
            said.append("the end")

    def on_save_checkpoint(self, checkpoint):
        if self.global_step >= self.scene.get("disk_is_full_at", 99):
            checkpoint["large"] = FullDisk()

    def validation_step(self, batch):
        self.log("val_loss", self.loss(batch) - self.global_step * self.scene.get("improves_by", 1))

    def on_train_epoch_end(self):
        if self.trainer.val_check_interval == 1.0:  # otherwise, the best model is saved before this hook
            max(self.losses)
        self.losses.clear()
        if "average" in self.scene:  # or SWA's extra epoch would apply the last gradients again
            self.zero_grad()

    def configure_optimizers(self):
        if self.scene.get("counts_steps"):
            self.trainer.estimated_stepping_batches  # noqa: B018
        return OPTIMIZERS[self.scene.get("optimizer", "sgd")](
            [each for each in self.parameters() if each.requires_grad]
        )


def train(folder, scene, kill=None, *, has_callback=True):
    lightning.seed_everything(scene.get("seed", 0), verbose=False)
    module = Module(scene, kill)
    best = ModelCheckpoint(folder, "best", monitor="val_loss")
    callbacks = [best, ModelCheckpoint(folder, every_n_train_steps=scene.get("save_steps", 2))]
    callbacks += [BackboneFinetuning(1)] if scene.get("unfreezes") else []
    callbacks += [EarlyStopping("val_loss", **scene["stop"])] if "stop" in scene else []
    callbacks += [AVERAGES[scene["average"]]()] if "average" in scene else []
    callbacks += [AtomicCheckpoints(folder), *[RendezvousCallback()] * has_callback]
    if scene.get("lists_ours_first"):
        callbacks.insert(0, callbacks.pop())
    if scene.get("pickles_callbacks"):
        module.hparams["callbacks"] = callbacks
    if scene.get("pickles_loader"):
        module.hparams["loader"] = LOADERS["own sampler"]()

    options = {"accelerator": "cpu", "max_epochs": 3, "enable_progress_bar": False, "enable_model_summary": False}
    logger = CSVLogger(folder, version=0)
    options["plugins"] = AsyncCheckpointIO() if scene.get("saves_in_background") else None
    trainer = lightning.Trainer(callbacks=callbacks, logger=logger, **options | scene.get("trainer", {}))
    with suppress(Kill), suppress(OSError) if "disk_is_full_at" in scene else nullcontext():
        trainer.fit(module, ckpt_path=latest_checkpoint(folder))
        if scene.get("saves_after_fit"):
            trainer.save_checkpoint(Path(folder, "final.ckpt"))

    if scene.get("reports_callbacks"):
        said.extend(type(callback).__name__ for callback in trainer.callbacks)
    if scene.get("reports_files"):
        said.extend(sorted(path.name for path in Path(folder).glob("*.ckpt")))

    loop = trainer.fit_loop
    owners = [loop, loop.epoch_loop, loop.epoch_progress, trainer.strategy, *callbacks]
    assert not [name for owner in owners for name in vars(owner) if callable(getattr(type(owner), name, None))]
    return {
        "step": trainer.global_step,
        "logged_step": loop.epoch_loop._batches_that_stepped,
        "last": digest(module.state_dict()),
        "best": best.best_model_path and digest(torch.load(best.best_model_path, weights_only=False)["state_dict"]),
    }


def play(starts):
    """Each start has a scene, the batch of its kill, and whether it has our callback. Return the last one's end."""
    said.clear()
    with tempfile.TemporaryDirectory() as folder:
        for scene, kill, has_callback in starts:
            hidden = mock.patch.object(private, "LOOP_NAMES", (*private.LOOP_NAMES, "_renamed"))
            world = mock.patch.object(lightning.Trainer, "world_size", scene.get("world_size", 1))
            with world, hidden if scene.get("lacks_name") else nullcontext():
                end = train(folder, scene, kill, has_callback=has_callback)
    return {"end": end, "said": list(said)}


if __name__ == "__main__":  # the fork server of a loader imports this file too
    warnings.simplefilter("ignore")
    os.fsync = lambda _: None
    silence_trainers()
    speed_up()
    logging.getLogger("rdzv_core").addHandler(Listener())
    plays = json.loads(Path(sys.argv[1]).read_text())
    Path(sys.argv[2]).write_text(json.dumps({name: play(starts) for name, starts in plays.items()}))
