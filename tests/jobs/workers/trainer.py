"""Trains one layer with Lightning or Transformers and our callback. It resumes from a checkpoint."""

from __future__ import annotations

import importlib
import os
import signal
import sys
import time
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).parent))
from old_callbacks import COMMITS, callback_class
from progress import Progress

PACKAGE, FOLDER, TRAITS = sys.argv[1], Path(sys.argv[2]), sys.argv[3:]
EVALUATE_EVERY, HANG_AFTER, LONG_SECONDS = 5, 13, 8
LOADERS, PAUSE = int("loader" in TRAITS), 2 if "short pause" in TRAITS else 1800
RELEASE = next((trait for trait in TRAITS if trait in COMMITS), "today")
progress = Progress()


def at_first(trait: str) -> bool:
    """Whether this worker has the trait, and is in its first life."""
    return trait in TRAITS and progress.life == 0


DATA = [{"labels": torch.ones(1)}] * 20_000
EVALUATION = DATA[: 5 if "more to evaluate" in TRAITS else 2]


def collate(samples: list[dict[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
    """Load a batch."""
    time.sleep(3600 if "never loads" in TRAITS else 0.6 if at_first("slow loading") else 0.01)
    return torch.utils.data.default_collate(samples)


def compute(layer: torch.nn.Module, labels: torch.Tensor, steps_done: int) -> torch.Tensor:
    """Return the loss of a batch."""
    progress.say("step" if layer.training else "evaluation", step=steps_done + 1)
    if "raises" in TRAITS and steps_done == 2:
        raise ValueError("sample 7 has no label")
    if layer.training:
        time.sleep(seconds_of_step(steps_done))
    else:
        spend_time_on_evaluation(is_first=steps_done == EVALUATE_EVERY)
    return layer(labels).sum()


def seconds_of_step(steps_done: int) -> float:
    if at_first("hangs") and steps_done == HANG_AFTER:
        return 3600
    return 0.6 if at_first("slow") else 0.1


def spend_time_on_evaluation(*, is_first: bool) -> None:
    is_long = is_first and at_first("long pauses")
    time.sleep(LONG_SECONDS if is_long else 0.1)

    if is_first and at_first("held evaluation"):
        while not (FOLDER / "go on").exists():
            time.sleep(0.02)


def with_lightning() -> None:
    """Train until this process is stopped."""
    lightning = importlib.import_module(PACKAGE)

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)
            self.register_buffer("for_ddp_to_broadcast", torch.ones(1))

        def training_step(self, batch):
            return compute(self.layer, batch["labels"], self.global_step)

        validation_step = training_step

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.01)

        def on_save_checkpoint(self, checkpoint):
            time.sleep(LONG_SECONDS * (at_first("long pauses") and self.global_step == 7))
            progress.say("saved", step=self.global_step)

    saver = getattr(lightning, "pytorch", lightning).callbacks.ModelCheckpoint
    savers = [
        saver(FOLDER / "weights", every_n_train_steps=7, save_weights_only=True),
        saver(FOLDER, every_n_train_steps=4, save_last=True),
    ]
    file = None if "no file" in TRAITS else FOLDER / ("last.ckpt" if "last.ckpt" in TRAITS else "notice.ckpt")
    ours = [] if "no callback" in TRAITS else [callback_class("lightning", RELEASE)(file, pause=PAUSE)]
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        callbacks=[*savers, *ours],
        val_check_interval=EVALUATE_EVERY,
        default_root_dir=FOLDER,
        enable_progress_bar=False,
    )
    loaders = (
        torch.utils.data.DataLoader(DATA, collate_fn=collate, num_workers=LOADERS),
        torch.utils.data.DataLoader(EVALUATION),
    )
    trainer.fit(Model(), *loaders, ckpt_path=max(FOLDER.glob("*.ckpt"), key=os.path.getmtime, default=None))


def with_transformers() -> None:
    """Train until this process is stopped."""
    from transformers import Trainer, TrainerCallback, TrainingArguments

    ours = [] if "no callback" in TRAITS else [callback_class("huggingface", RELEASE)()]

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)

        def forward(self, labels):
            return {"loss": compute(self.layer, labels, trainer.state.global_step)}

    class Later(TrainerCallback):
        def on_save(self, args, state, control, **_):
            progress.say("saved", step=state.global_step)

    arguments = TrainingArguments(
        str(FOLDER), use_cpu=True, eval_strategy="steps", eval_steps=EVALUATE_EVERY, disable_tqdm=True, report_to=[]
    )
    arguments.dataloader_num_workers = LOADERS
    trainer = Trainer(Model(), arguments, collate, DATA, EVALUATION, callbacks=[*ours, Later()])
    trainer.train(resume_from_checkpoint=any(FOLDER.glob("checkpoint-*")))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the launcher has handlers of its own
    with_transformers() if PACKAGE == "transformers" else with_lightning()
