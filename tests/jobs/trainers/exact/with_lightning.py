"""The sweep's job for Lightning."""

from __future__ import annotations

import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import timedelta
from types import SimpleNamespace

import lightning
import torch
from lightning.pytorch import callbacks as lightnings_callbacks
from lightning.pytorch.callbacks import (
    BackboneFinetuning,
    EarlyStopping,
    ModelCheckpoint,
    StochasticWeightAveraging,
    model_checkpoint,
)
from lightning.pytorch.plugins import AsyncCheckpointIO, MixedPrecision
from lightning.pytorch.utilities import rank_zero_only
from torch.optim.lr_scheduler import ReduceLROnPlateau, StepLR
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader
lazy from transformers.optimization import Adafactor

from rdzv_core.worker.lightning import AtomicCheckpoints, RendezvousCallback, latest_checkpoint
from tests.jobs.trainers.exact import lightning_data as data
from tests.jobs.trainers.exact.configurations import BATCH_SIZE, EPOCHS, Configuration, one_of
from tests.jobs.trainers.exact.devices import DEVICE
from tests.jobs.trainers.exact.lightning_background import SlowThread
from tests.jobs.trainers.exact.results import Ending
from tests.jobs.trainers.exact.snapshots import FOLDER
from tests.jobs.trainers.exact.tensors import digest, digest_training, seeded, small_network

LOADS_ONLY_WEIGHTS = not lightning.__version__.startswith("2.5.")
HAS_EMA = hasattr(lightnings_callbacks, "EMAWeightAveraging")


@dataclass(frozen=True, kw_only=True)
class Job(Configuration):
    ddp: bool = one_of(True, True, False)
    loader: str = one_of(*["plain"] * 7, "recipe", "stateful", "stateful with a sampler", "stream")
    sampler: str | None = one_of(*[None] * 6, "subclass", "drawing", "drawn batches", "by step")
    """The script's own sampler for a plain loader. The last one resumes by itself."""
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
    optimizer: str = one_of(*["sgd"] * 5, "adam", "adafactor")
    bfloat16: bool = one_of(*[False] * 9, True)
    """Adafactor then keeps its state in another type than the weights."""
    batch_norm: bool = one_of(False, False, False, True)
    average: str | None = one_of(*[None] * 5, "ema", "swa")
    unfreeze_at: int | None = one_of(*[None] * 10, 1, 2)
    """The epoch in which ``BackboneFinetuning`` unfreezes the first layer."""
    best_steps: int | None = one_of(*[None] * 8, 2, 3)
    """``every_n_train_steps`` of the saver that keeps the best model."""
    best_metric: str = one_of("val_loss", "val_loss", "train_loss")
    save_seconds: int | None = one_of(*[None] * 10, 3, 5)
    """``train_time_interval`` of the regular saver, on a clock on which each batch takes one second."""
    save_last: bool = one_of(False, False, True)
    best_limit: int = one_of(1, 1, 1, 2)
    """``save_top_k`` of the saver that keeps the best model."""
    regular_limit: int = one_of(*[1] * 5, 2)
    background: bool = one_of(*[False] * 4, True)
    """The trainer saves with ``AsyncCheckpointIO``."""
    hyperparameters: str | None = one_of(*[None] * 8, "ours", "ours and savers")
    """Which callbacks are among the hyperparameters."""
    lists_ours_first: bool = one_of(False, False, True)
    saves_at_notice: bool = one_of(True, True, True, False)
    buffer: str | None = one_of(None)
    """A key of ``BUFFERS``: what else the state of a stream contains."""

    @property
    def is_distributed(self) -> bool:
        return self.ddp

    @property
    def follows_step(self) -> bool:
        """Whether the loader computes its position from the step."""
        return self.loader == "recipe" or self.sampler == "by step"

    def adjusted(self) -> Job:
        job = super().adjusted()
        if job.ranks > 1:
            # We refuse BackboneFinetuning here, because DDP would not average the gradients of the backbone.
            job = replace(job, ddp=True, unfreeze_at=None)
        if job.loader != "plain":
            job = replace(job, sampler=None)
        if job.follows_step:
            job = replace(job, accumulate=1, limit=None, manual=False)
        if job.manual:
            job = replace(job, accumulate=1, schedule=None, unfreeze_at=None)
        if job.save_seconds:
            job = replace(job, save_steps=None)
        if not job.best_steps:
            job = replace(job, best_metric="val_loss")
        if job.best_steps and job.best_metric == "val_loss":
            # For a second place, Lightning alone saves with the last validation's score, and omits the better model.
            job = replace(job, best_limit=1)

        if job.loader == "stream" and job.val_interval == 0.5:  # it has no length
            job = replace(job, val_interval=3)
        if job.loader == "stream" and job.manual and job.max_steps == 12:
            # Two optimizers may reach that step before the first validation. Lightning's EarlyStopping then raises.
            job = replace(job, patience=None)
        if job.val_epochs is None and isinstance(job.val_interval, float):  # Lightning wants a number of batches
            job = replace(job, val_interval=4)
        if job.val_epochs == 2 and job.schedule == "plateau by step":
            job = replace(job, schedule="plateau")
        return job._with_fitting_model()

    def _with_fitting_model(self) -> Job:
        job = self
        if job.optimizer == "adafactor":
            job = replace(job, bfloat16=True)
        if job.autocast:  # it needs weights in float32
            job = replace(job, bfloat16=False)
        if job.average == "ema" and not HAS_EMA:
            job = replace(job, average="swa")
        if job.average == "ema" and job.bfloat16:
            # Each validation rounds Lightning's average to bfloat16, and a save by steps waits for that validation.
            job = replace(job, best_steps=None, best_metric="val_loss")
        if job.average == "swa" and (job.manual or job.unfreeze_at):  # it needs one optimizer with constant groups
            job = replace(job, average=None)

        # Each rank has its own statistics, and a checkpoint has only those of rank 0.
        if job.ranks > 1:
            job = replace(job, batch_norm=False)

        # For BatchNorm, SWA adds an epoch without steps, and needs its length. At its end, Lightning applies the last
        # gradients again, unless a validation has cleared them. No checkpoint has these gradients.
        ends_with_validation = job.val_interval == 1.0 and job.val_epochs is not None
        if job.average == "swa" and (job.loader == "stream" or job.follows_step or not ends_with_validation):
            job = replace(job, batch_norm=False)
        if job.batch_norm:  # it rejects a batch of one sample
            job = replace(job, drop_last=True)
        return job


class Module(lightning.LightningModule):
    def __init__(self, job: Job) -> None:
        super().__init__()
        self.job = job
        self.automatic_optimization = not job.manual
        network = small_network(job.dropout)
        self.backbone = network[:-1]
        if job.batch_norm:
            self.backbone.insert(1, torch.nn.BatchNorm1d(4))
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
            return [make_optimizer(self.job, self.backbone), make_optimizer(self.job, self.head)]

        optimizer = make_optimizer(self.job, self)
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


def make_optimizer(job: Job, module: torch.nn.Module) -> torch.optim.Optimizer:
    weights = [each for each in module.parameters() if each.requires_grad]
    if job.optimizer == "adafactor":  # torch's own Adafactor keeps its state in the type of the weights
        return Adafactor(weights, lr=0.03, relative_step=False, scale_parameter=False)
    if job.optimizer == "adam":
        return torch.optim.Adam(weights, lr=0.03)
    return torch.optim.SGD(weights, lr=0.03, momentum=0.9)


def make_mixed_precision(autocast: str) -> MixedPrecision:
    """On a CPU, the trainer's own ``precision="16-mixed"`` would use bfloat16, and no scaler."""
    if autocast == "bfloat16":
        return MixedPrecision("bf16-mixed", DEVICE)
    return MixedPrecision("16-mixed", DEVICE, torch.amp.GradScaler(DEVICE, growth_interval=3))


def make_callbacks(job: Job) -> list[lightning.Callback]:
    callbacks = []
    if job.unfreeze_at:
        callbacks.append(BackboneFinetuning(job.unfreeze_at))
    if job.patience:
        callbacks.append(EarlyStopping("val_loss", patience=job.patience))
    if job.average == "ema":
        callbacks.append(lightnings_callbacks.EMAWeightAveraging(decay=0.7))
    if job.average == "swa":
        callbacks.append(StochasticWeightAveraging(0.01, swa_epoch_start=2, annealing_epochs=2, device=None))

    interval = timedelta(seconds=job.save_seconds) if job.save_seconds else None
    best = ModelCheckpoint(
        FOLDER, "best", monitor=job.best_metric, every_n_train_steps=job.best_steps, save_top_k=job.best_limit
    )
    limit = {} if job.regular_limit == 1 else {"monitor": "step", "mode": "max", "save_top_k": job.regular_limit}
    regular = ModelCheckpoint(
        FOLDER, every_n_train_steps=job.save_steps, train_time_interval=interval, save_last=job.save_last, **limit
    )
    return [*callbacks, best, regular]


def add_our_callbacks(job: Job, module: Module, callbacks: list[lightning.Callback]) -> list[lightning.Callback]:
    notice_file = f"{FOLDER}/notice.ckpt" if job.saves_at_notice else None
    ours = [AtomicCheckpoints(FOLDER), RendezvousCallback(notice_file)]
    savers = [callback for callback in callbacks if isinstance(callback, ModelCheckpoint | EarlyStopping)]
    if job.hyperparameters:
        module.hparams["callbacks"] = ours if job.hyperparameters == "ours" else [*ours, *savers]
    return [*reversed(ours), *callbacks] if job.lists_ours_first else [*callbacks, *ours]


def make_loader(job: Job, trainer: Trainer) -> DataLoader:
    rows = data.Rows(job.rows * job.ranks, has_noise=job.noise)
    options = {"num_workers": job.workers, "persistent_workers": job.persistent}
    if job.loader == "recipe":
        return data.RecipeLoader(rows, batch_sampler=data.RecipeBatches(len(rows), trainer), **options)
    if job.sampler == "by step":
        return DataLoader(rows, batch_sampler=data.RecipeBatches(len(rows), trainer), **options)
    if job.sampler == "drawn batches":
        return DataLoader(rows, batch_sampler=data.DrawnBatches(len(rows), trainer), **options)

    options |= {"drop_last": job.drop_last, "generator": seeded(1) if job.own_generator else None}
    if job.loader == "stream":
        stream = data.Stream(rows, trainer.global_rank, job.ranks, data.BUFFERS[job.buffer])
        return StatefulDataLoader(stream, BATCH_SIZE, **options)
    if job.loader == "stateful with a sampler":
        sampler = DistributedSampler(rows, job.ranks, trainer.global_rank, job.shuffle)
        return StatefulDataLoader(rows, BATCH_SIZE, sampler=sampler, **options)
    if job.sampler == "subclass":
        sampler = data.SubclassedSampler(rows, job.ranks, trainer.global_rank, job.shuffle)
        return DataLoader(rows, BATCH_SIZE, sampler=sampler, **options)
    if job.sampler == "drawing":
        return DataLoader(rows, BATCH_SIZE, sampler=data.DrawingSampler(len(rows)), **options)
    kind = StatefulDataLoader if job.loader == "stateful" else DataLoader
    return kind(rows, BATCH_SIZE, shuffle=job.shuffle, **options)


def with_slow_saves(reach: Callable[[str, int], None]) -> Callable[[str, int], None]:
    """Return a ``reach`` with which the background saves advance only by one task in each batch."""
    thread = SlowThread()

    def reach_and_advance(kind: str, step: int) -> None:
        if rank_zero_only.rank == 0:
            thread.require_saved_work()
        reach(kind, step)
        if kind == "batch":
            thread.end_one_task()

    return reach_and_advance


def train(job: Job, reach: Callable[[str, int], None], *, has_callbacks: bool) -> Ending:
    """Train or resume in the working directory. The trainer alone also resumes from the newest complete checkpoint."""
    lightning.seed_everything(0, verbose=False)
    module = WithTwoMethods(job) if job.schedule == "two methods" else Module(job)
    torch.manual_seed(int(os.getenv("RANK", "0")))  # each rank has its own dropout

    callbacks = make_callbacks(job)
    if has_callbacks:
        callbacks = add_our_callbacks(job, module, callbacks)

    # Lightning 2.5.0 alone saves tensors that the training is changing, so the trainer alone always waits for a save.
    saves_in_background = job.background and has_callbacks
    if saves_in_background:
        reach = with_slow_saves(reach)

    plugins = [AsyncCheckpointIO()] if saves_in_background else []
    if job.autocast:
        plugins.append(make_mixed_precision(job.autocast))

    trainer = Trainer(
        accelerator=DEVICE,
        devices=1,
        num_nodes=job.ranks,
        strategy="ddp" if job.ddp else "auto",
        precision="bf16-true" if job.bfloat16 else None,
        plugins=plugins,
        callbacks=callbacks,
        max_epochs=-1 if job.max_steps else EPOCHS,
        max_steps=job.max_steps or -1,
        min_epochs=job.min_epochs,
        accumulate_grad_batches=job.accumulate,
        val_check_interval=job.val_interval,
        check_val_every_n_epoch=job.val_epochs,
        limit_train_batches=job.limit,
        use_distributed_sampler=not job.follows_step and job.sampler != "drawn batches",
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.reach = reach
    model_checkpoint.time = SimpleNamespace(monotonic=lambda: trainer.seconds)
    trust = {"weights_only": False} if job.buffer == "objects" and LOADS_ONLY_WEIGHTS else {}
    loaders = make_loader(job, trainer), DataLoader(data.Rows(4), 4)
    trainer.fit(module, *loaders, ckpt_path=latest_checkpoint(FOLDER), **trust)

    trainer.strategy.barrier()  # as in trainer.test(): rank 0 may still be ending its background saves
    best_path = trainer.checkpoint_callback.best_model_path
    best = digest(torch.load(best_path, weights_only=False)["state_dict"]) if best_path else None
    memory = digest_training(module, trainer.optimizers)
    return Ending(trainer.global_step, digest(module.state_dict()), best, memory=memory)


def warm_up(jobs: list[Job]) -> None:
    optimizer = "adafactor" if any(job.optimizer == "adafactor" for job in jobs) else "sgd"  # its import is slow
    for steps in (2, 4):
        train(Job(ddp=False, max_steps=steps, save_steps=2, optimizer=optimizer), lambda *_: None, has_callbacks=False)


def enter_rank(rank: int) -> None:
    rank_zero_only.rank = rank  # Lightning has read it at its import


def reset() -> None:
    """Lightning keeps no state between two trainings."""
