"""Trains one layer with Lightning or Transformers and our callback. It resumes from a checkpoint."""

from __future__ import annotations

import importlib
import os
import sys
import time
from pathlib import Path

import torch
from progress import Progress

PACKAGE, FOLDER, FIRST_EVALUATION_SECONDS = sys.argv[1], Path(sys.argv[2]), float(sys.argv[3])
DATA = [{"labels": torch.ones(1)}] * 20_000
EVALUATE_EVERY = 5
FORWARD_SECONDS = float(os.environ.get("FORWARD_SECONDS", 0.05))
HANG_AFTER = int(os.environ.get("HANG_AFTER", 12))
progress = Progress()


def compute(layer: torch.nn.Module, labels: torch.Tensor, steps_done: int) -> torch.Tensor:
    """Return the loss of a batch."""
    if layer.training:
        progress.say("step", step=steps_done + 1)
    is_slow = not layer.training and steps_done == EVALUATE_EVERY and progress.life == 0
    time.sleep(FIRST_EVALUATION_SECONDS if is_slow else FORWARD_SECONDS)
    while layer.training and steps_done == HANG_AFTER and progress.life == 0 and os.environ["RANK"] == "1":
        time.sleep(1)  # hangs
    return layer(labels).sum()


def with_lightning() -> None:
    """Train until this process is stopped."""
    lightning = importlib.import_module(PACKAGE)
    from rdzv_core.worker.lightning import RendezvousCallback

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def training_step(self, batch):
            return compute(self.layer, batch["labels"], self.global_step)

        validation_step = training_step

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.01)

    checkpoint = FOLDER / "notice.ckpt"
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        callbacks=[RendezvousCallback(checkpoint)],
        val_check_interval=EVALUATE_EVERY,
        default_root_dir=FOLDER,
        enable_progress_bar=False,
    )
    loaders = torch.utils.data.DataLoader(DATA), torch.utils.data.DataLoader(DATA[:2])
    trainer.fit(Model(), *loaders, ckpt_path=checkpoint if checkpoint.exists() else None)


def with_transformers() -> None:
    """Train until this process is stopped."""
    from transformers import Trainer, TrainingArguments

    from rdzv_core.worker.huggingface import RendezvousCallback

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def forward(self, labels):
            return {"loss": compute(self.layer, labels, trainer.state.global_step)}

    arguments = TrainingArguments(
        str(FOLDER), use_cpu=True, eval_strategy="steps", eval_steps=EVALUATE_EVERY, disable_tqdm=True, report_to=[]
    )
    trainer = Trainer(Model(), arguments, train_dataset=DATA, eval_dataset=DATA[:2], callbacks=[RendezvousCallback()])
    trainer.train(resume_from_checkpoint=any(FOLDER.glob("checkpoint-*")))


if __name__ == "__main__":
    with_transformers() if PACKAGE == "transformers" else with_lightning()
