"""The sweep's job for Lightning."""

from __future__ import annotations

import io
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import AsyncCheckpointIO
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.distributed import fsdp
from torch.distributed.checkpoint import CheckpointException, format_utils

from tests.jobs.trainers.sweep.setups import LAST_STEP, Setup

CALLBACK_MODULE = "lightning"
FINDER_MODULE = "drafts"


class Model(lightning.LightningModule):
    def __init__(self, setup: Setup, start):
        super().__init__()
        self.layer = torch.nn.Linear(2, 2)
        self.plan = setup
        self.start = start

    def configure_model(self):
        if self.plan.is_sharded:
            fsdp.fully_shard(self.layer, mesh=self.device_mesh["data_parallel"])

    def on_train_start(self):
        self.start.begin(self.global_step)

    def on_train_batch_start(self, *_):
        if self.start.has_done_enough(self.global_step):
            self.trainer.strategy.checkpoint_io.teardown()
            self.trainer.strategy.barrier()
            self.start.stop()
        if self.start.is_first and self.global_step == self.plan.raises_after:
            raise RuntimeError("planned")
        self.start.enter_step(self.global_step + 1)

    def training_step(self, batch):
        step = float(self.global_step)
        self.log_dict({"falls": -step, "rises": step, "val/loss": -step})
        return self.layer(batch).sum() ** 2

    def on_train_batch_end(self, *_):
        step, path = self.plan.notice or (None, None)
        if self.start.is_first and self.global_step == step:
            self.trainer.save_checkpoint(path)

    def validation_step(self, _batch):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


def make_saver(folder: str, settings: dict) -> ModelCheckpoint:
    attributes = {name: value for name, value in settings.items() if name.isupper()}
    arguments = {name: value for name, value in settings.items() if not name.isupper()}
    return type("Saver", (ModelCheckpoint,), attributes)(**{"dirpath": folder} | arguments)


def train(setup: Setup, ours, start) -> None:
    """Train with our two lines, or with Lightning's own resume if ``ours`` is None."""
    callbacks = [make_saver(setup.folder, settings) for settings in setup.savers]
    if setup.saves_at_exception_in:
        callbacks.append(OnExceptionCheckpoint(setup.saves_at_exception_in))
    if ours:
        callbacks.append(ours.AtomicCheckpoints(setup.folder))

    options = dict(setup.options)
    if setup.ranks > 1:
        strategy = ModelParallelStrategy(setup.ranks, 1) if setup.is_sharded else "ddp"
        options |= {"strategy": strategy, "num_nodes": setup.ranks, "devices": 1}

    trainer = lightning.Trainer(
        accelerator="cpu",
        callbacks=callbacks,
        logger=CSVLogger("run") if setup.has_logger else False,
        plugins=AsyncCheckpointIO() if setup.saves_in_background else None,
        max_steps=LAST_STEP if start.is_first else 99,
        limit_train_batches=2,
        limit_val_batches=1,
        num_sanity_val_steps=0,
        enable_progress_bar=False,
        enable_model_summary=False,
        **options,
    )
    loader = torch.utils.data.DataLoader(torch.ones(4, 2))
    checkpoint = ours.latest_checkpoint(setup.folder) if ours else "last"
    trainer.fit(Model(setup, start), loader, loader, ckpt_path=checkpoint if setup.resumes else None)

    if start.is_first and setup.exports_weights_to:
        trainer.save_checkpoint(setup.exports_weights_to, weights_only=True)


def complete_steps(_setup: Setup, work: Path) -> list[int]:
    """Find out by loading each checkpoint, and not with the code under test."""
    steps = []
    for path in work.rglob("*"):
        if path.suffix not in (".ckpt", ".pt") or path.name == "meta.pt":
            continue

        try:
            checkpoint = load_shards(path) if path.is_dir() else torch.load(path)
        except Exception, CheckpointException:
            continue
        if path.is_dir() or "optimizer_states" in checkpoint:
            steps.append(checkpoint["global_step"])
    return steps


def load_shards(folder: Path) -> dict:
    checkpoint = torch.load(folder / "meta.pt")
    format_utils.dcp_to_torch_save(folder, io.BytesIO())
    return checkpoint


def reset() -> None:
    """Lightning keeps no state between two trainings."""
