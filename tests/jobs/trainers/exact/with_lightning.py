"""The sweep's job for Lightning."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from datetime import timedelta
from types import SimpleNamespace

import lightning
import numpy
import torch
from lightning.pytorch.callbacks import BackboneFinetuning, EarlyStopping, ModelCheckpoint, model_checkpoint
from lightning.pytorch.utilities import rank_zero_only
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from rdzv_core.worker.lightning import AtomicCheckpoints, RendezvousCallback, latest_checkpoint
from tests.jobs.trainers.exact.configurations import BATCH_SIZE, EPOCHS, Configuration, one_of
from tests.jobs.trainers.exact.results import Ending
from tests.jobs.trainers.exact.snapshots import FOLDER
from tests.jobs.trainers.exact.tensors import digest, draw_noise, seeded, small_network

LOADS_ONLY_WEIGHTS = not lightning.__version__.startswith("2.5.")


@dataclass(frozen=True, kw_only=True)
class Job(Configuration):
    ddp: bool = one_of(True, True, False)
    loader: str = one_of(*["plain"] * 7, "recipe", "stateful", "stateful with a sampler", "stream")
    shuffle: bool = one_of(True, True, True, False)
    own_generator: bool = one_of(False, False, True)
    limit: int | None = one_of(None, None, None, 4)
    """``limit_train_batches``."""
    val_interval: float = one_of(1.0, 1.0, 1.0, 0.5, 2, 3)
    """``val_check_interval``. With accumulation, a validation may come between two batches of one step."""
    val_epochs: int | None = one_of(1, 1, 1, 2, None)
    """``check_val_every_n_epoch``."""
    min_epochs: int | None = one_of(*[None] * 7, 3)
    schedule: str | None = one_of(None, "step", "epoch", "plateau", "plateau", "plateau by step", "two methods")
    manual: bool = one_of(*[False] * 7, True)
    """The module steps two optimizers itself."""
    unfreeze_at: int | None = one_of(*[None] * 10, 1, 2)
    """The epoch in which ``BackboneFinetuning`` unfreezes the first layer."""
    best_steps: int | None = one_of(*[None] * 8, 2, 3)
    """``every_n_train_steps`` of the saver that keeps the best model."""
    best_metric: str = one_of("val_loss", "val_loss", "train_loss")
    save_seconds: int | None = one_of(*[None] * 10, 3, 5)
    """``train_time_interval`` of the regular saver, on a clock on which each batch takes one second."""
    save_last: bool = one_of(False, False, True)
    saves_at_notice: bool = one_of(True, True, True, False)
    buffer: str | None = one_of(None)
    """A key of ``BUFFERS``: what else the state of a stream contains."""

    @property
    def is_distributed(self) -> bool:
        return self.ddp

    def adjusted(self) -> Job:
        job = super().adjusted()
        if job.ranks > 1:
            # We refuse BackboneFinetuning here, because DDP would not average the gradients of the backbone.
            job = replace(job, ddp=True, unfreeze_at=None)
        if job.loader == "recipe":  # it computes its position from the step
            job = replace(job, accumulate=1, limit=None, manual=False)
        if job.manual:
            job = replace(job, accumulate=1, schedule=None, unfreeze_at=None)
        if job.save_seconds:
            job = replace(job, save_steps=None)
        if not job.best_steps:
            job = replace(job, best_metric="val_loss")

        if job.loader == "stream" and job.val_interval == 0.5:  # it has no length
            job = replace(job, val_interval=3)
        if job.val_epochs is None and isinstance(job.val_interval, float):  # Lightning wants a number of batches
            job = replace(job, val_interval=4)
        if job.val_epochs == 2 and job.schedule == "plateau by step":
            job = replace(job, schedule="plateau")
        return job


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


class Module(lightning.LightningModule):
    def __init__(self, job: Job) -> None:
        super().__init__()
        self.job = job
        self.automatic_optimization = not job.manual
        network = small_network(job.dropout)
        self.backbone = network[:-1]
        self.head = network[-1]

    def loss(self, batch: torch.Tensor) -> torch.Tensor:
        return (self.head(self.backbone(batch)) - batch.prod(1, keepdim=True)).square().mean()

    def training_step(self, batch: torch.Tensor) -> torch.Tensor | None:
        self.trainer.reach("batch", self.global_step)
        self.trainer.seconds += 1
        loss = self.loss(batch)
        if self.job.best_metric == "train_loss":
            self.log("train_loss", loss, sync_dist=True)
        if self.automatic_optimization:
            return loss

        self.zero_grad()
        self.manual_backward(loss)
        for optimizer in self.optimizers():
            optimizer.step()
        return None

    def validation_step(self, batch: torch.Tensor) -> None:
        if not self.trainer.sanity_checking:
            self.trainer.reach("validation", self.global_step)
        self.log("val_loss", self.loss(batch), sync_dist=True)

    def configure_optimizers(self):
        if self.job.manual:
            return [make_optimizer(self.backbone), make_optimizer(self.head)]

        optimizer = make_optimizer(self)
        if self.job.schedule is None:
            return optimizer
        if self.job.schedule in ("step", "epoch"):
            return [optimizer], [{"scheduler": StepLR(optimizer, 2, 0.9), "interval": self.job.schedule}]

        plateau = {"scheduler": ReduceLROnPlateau(optimizer, factor=0.8, patience=0), "monitor": "val_loss"}
        if self.job.schedule == "plateau by step":
            return [optimizer], [plateau | {"interval": "step", "frequency": 2, "strict": False}]
        return [optimizer], [
            plateau | {"frequency": self.job.val_epochs or 1, "strict": self.job.schedule == "plateau"}
        ]


class WithTwoMethods(Module):
    """Steps its plateau scheduler before the save, as earlier releases have advised."""

    def lr_scheduler_step(self, scheduler, metric) -> None:
        if metric is None:
            super().lr_scheduler_step(scheduler, metric)

    def on_validation_epoch_end(self) -> None:
        for config in self.trainer.lr_scheduler_configs:
            if config.reduce_on_plateau and not self.trainer.sanity_checking:
                config.scheduler.step(self.trainer.callback_metrics[config.monitor])


class Trainer(lightning.Trainer):
    reach: Callable[[str, int], None]
    seconds = 0
    """The clock of the savers."""

    def save_checkpoint(self, *args, **kwargs) -> None:
        self.reach("before a save", self.global_step)
        super().save_checkpoint(*args, **kwargs)
        self.reach("after a save", self.global_step)


def make_optimizer(module: torch.nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD([each for each in module.parameters() if each.requires_grad], lr=0.03, momentum=0.9)


def make_callbacks(job: Job) -> list[lightning.Callback]:
    callbacks = []
    if job.unfreeze_at:
        callbacks.append(BackboneFinetuning(job.unfreeze_at))
    if job.patience:
        callbacks.append(EarlyStopping("val_loss", patience=job.patience))

    interval = timedelta(seconds=job.save_seconds) if job.save_seconds else None
    best = ModelCheckpoint(FOLDER, "best", monitor=job.best_metric, every_n_train_steps=job.best_steps)
    regular = ModelCheckpoint(
        FOLDER, every_n_train_steps=job.save_steps, train_time_interval=interval, save_last=job.save_last
    )
    return [*callbacks, best, regular]


def make_loader(job: Job, trainer: Trainer) -> DataLoader:
    rows = Rows(job.rows * job.ranks, has_noise=job.noise)
    options = {"num_workers": job.workers, "persistent_workers": job.persistent}
    if job.loader == "recipe":
        return RecipeLoader(rows, batch_sampler=RecipeBatches(len(rows), trainer), **options)

    options |= {"drop_last": job.drop_last, "generator": seeded(1) if job.own_generator else None}
    if job.loader == "stream":
        stream = Stream(rows, trainer.global_rank, job.ranks, BUFFERS[job.buffer])
        return StatefulDataLoader(stream, BATCH_SIZE, **options)
    if job.loader == "stateful with a sampler":
        sampler = DistributedSampler(rows, job.ranks, trainer.global_rank, job.shuffle)
        return StatefulDataLoader(rows, BATCH_SIZE, sampler=sampler, **options)
    kind = StatefulDataLoader if job.loader == "stateful" else DataLoader
    return kind(rows, BATCH_SIZE, shuffle=job.shuffle, **options)


def train(job: Job, reach: Callable[[str, int], None], *, has_callbacks: bool) -> Ending:
    """Train or resume in the working directory. The trainer alone also resumes from the newest complete checkpoint."""
    lightning.seed_everything(0, verbose=False)
    module = WithTwoMethods(job) if job.schedule == "two methods" else Module(job)
    torch.manual_seed(int(os.getenv("RANK", "0")))  # each rank has its own dropout

    callbacks = make_callbacks(job)
    if has_callbacks:
        notice_file = f"{FOLDER}/notice.ckpt" if job.saves_at_notice else None
        callbacks += [AtomicCheckpoints(FOLDER), RendezvousCallback(notice_file)]

    trainer = Trainer(
        accelerator="cpu",
        devices=1,
        num_nodes=job.ranks,
        strategy="ddp" if job.ddp else "auto",
        callbacks=callbacks,
        max_epochs=-1 if job.max_steps else EPOCHS,
        max_steps=job.max_steps or -1,
        min_epochs=job.min_epochs,
        accumulate_grad_batches=job.accumulate,
        val_check_interval=job.val_interval,
        check_val_every_n_epoch=job.val_epochs,
        limit_train_batches=job.limit,
        use_distributed_sampler=job.loader != "recipe",
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.reach = reach
    model_checkpoint.time = SimpleNamespace(monotonic=lambda: trainer.seconds)
    trust = {"weights_only": False} if job.buffer == "objects" and LOADS_ONLY_WEIGHTS else {}
    loaders = make_loader(job, trainer), DataLoader(Rows(4), 4)
    trainer.fit(module, *loaders, ckpt_path=latest_checkpoint(FOLDER), **trust)

    best_path = trainer.checkpoint_callback.best_model_path
    best = digest(torch.load(best_path, weights_only=False)["state_dict"]) if best_path else None
    return Ending(trainer.global_step, digest(module.state_dict()), best)


def warm_up(_jobs: list[Job]) -> None:
    for steps in (2, 4):
        train(Job(ddp=False, max_steps=steps, save_steps=2), lambda *_: None, has_callbacks=False)


def enter_rank(rank: int) -> None:
    rank_zero_only.rank = rank  # Lightning has read it at its import


def reset() -> None:
    """Lightning keeps no state between two trainings."""
