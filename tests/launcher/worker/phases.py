"""Gives real trainers a notice in each phase, resumes them, and writes down how each training has ended.

An epoch has three steps of two batches. The evaluation likes step 6 best.
"""

import gc
import json
import os
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import lightning
import torch
import transformers
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from transformers.trainer_utils import get_last_checkpoint

from rdzv_core import worker
from rdzv_core.worker import huggingface
from rdzv_core.worker import lightning as for_lightning

BATCHES, BEST = 6, 6


class Restart(BaseException):
    pass


class Launcher:
    """Gives a notice when the training first reaches a moment, such as "evaluation 6"."""

    def __init__(self, moment):
        self.moment, self.has_notice, self.restarts, self.seen = moment, None, 0, []
        worker.notice, worker.saved = lambda: self.has_notice, self.restart

    def reach(self, phase, number):
        name = f"{phase} {number}"
        if name == self.moment and name not in self.seen:
            self.has_notice = True
        self.seen.append(name)

    def restart(self, **_):
        self.has_notice, self.restarts = None, self.restarts + 1
        raise Restart

    def all_of(self, *phases):
        return [name for name in self.seen if name.startswith(phases)]


def with_transformers(folder, launcher, *, patience=9, datasets=False, **more):
    class Model(torch.nn.Linear):
        def forward(self, labels):
            step = trainer.state.global_step
            if not self.training:
                launcher.reach("evaluation" if labels.item() < 2 else "second evaluation", step)
                return {"loss": torch.tensor(abs(step - BEST + 0.1))}
            launcher.reach("step" if trainer.accelerator.sync_gradients else "accumulation", step + 1)
            return {"loss": super().forward(labels + torch.rand(1)).sum()}

    class Later(transformers.TrainerCallback):
        def on_train_begin(self, *_, **__):
            self.has_begun, self.gathered = True, []

        def on_step_end(self, *_, **__):
            self.gathered.append(torch.ones(()))

        def on_evaluate(self, *_, **__):
            if not hasattr(self, "has_begun"):
                raise SystemExit("an evaluation before on_train_begin")
            if not trainer.args.eval_on_start:
                torch.stack(self.gathered)

        def on_save(self, _args, state, *_, **__):
            launcher.reach("save", state.global_step)

        def on_epoch_end(self, _args, state, *_, **__):
            launcher.reach("epoch end", state.global_step)
            torch.stack(self.gathered)

    arguments = transformers.TrainingArguments(
        str(folder),
        per_device_train_batch_size=1,
        per_device_eval_batch_size=1,
        gradient_accumulation_steps=2,
        num_train_epochs=4,
        learning_rate=0.1,
        lr_scheduler_type="reduce_lr_on_plateau",
        lr_scheduler_kwargs={"patience": 0, "factor": 0.5},
        load_best_model_at_end=True,
        metric_for_best_model="a_loss" if datasets else "loss",
        save_total_limit=2,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        **{"eval_strategy": "epoch", "save_strategy": "epoch", **more},
    )
    rows = [{"labels": float(number)} for number in range(BATCHES)]
    checks = {"a": rows[:2], "b": rows[2:4]} if datasets else rows[:2]
    callbacks = [transformers.EarlyStoppingCallback(patience), huggingface.RendezvousCallback(), Later()]
    trainer = transformers.Trainer(Model(1, 1), arguments, None, rows, checks, callbacks=callbacks)
    trainer.train(resume_from_checkpoint=get_last_checkpoint(folder))
    assert not [name for name in vars(trainer) if callable(getattr(type(trainer), name, None))]
    return {
        "evaluations": [row["step"] for row in trainer.state.log_history if any("eval" in name for name in row)],
        "best": Path(trainer.state.best_model_checkpoint).name,
        "rate": trainer.optimizer.param_groups[0]["lr"],
        "weight": trainer.model.weight.item(),
        "batches": launcher.all_of("step", "accumulation"),
        "epochs": sorted(set(launcher.all_of("epoch end"))),
    }


def with_lightning(folder, launcher, *, patience=9, monitor="score", is_end_slow=False, **more):
    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)
            self.register_buffer("average", torch.zeros(()))
            self.gathered = []

        def training_step(self, _batch, number):
            launcher.reach("step" if number % 2 else "accumulation", self.global_step + 1)
            self.log("of_epoch", abs(self.current_epoch - 1.0), on_step=False, on_epoch=True, batch_size=1)
            self.gathered.append(number)
            return self.layer(torch.tensor([number + 1.0])).sum()

        def on_train_batch_end(self, *_):
            self.average += self.layer.weight.item()

        def validation_step(self, _batch, number):
            launcher.reach("second evaluation" if number else "evaluation", self.global_step)
            self.log("score", abs(self.global_step - BEST + 0.1) + number, batch_size=1)

        def on_validation_end(self):
            launcher.reach("evaluated", (self.global_step, trainer.callback_metrics["score"].item()))
            if not trainer.sanity_checking:
                max(self.gathered)

        def on_save_checkpoint(self, _checkpoint):
            launcher.reach("save", self.global_step)

        def on_train_epoch_end(self):
            if is_end_slow and launcher.has_notice:
                launcher.restart()  # the time of the notice is over
            if self.gathered or trainer.enable_validation:  # without a validation, the epoch ends before the save
                launcher.reach("epoch end", self.global_step)
            self.log("largest", float(max(self.gathered)))

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
            schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, factor=0.5)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "monitor": monitor}}

    saver, module = ModelCheckpoint(folder, "checkpoint-{step}", monitor, auto_insert_metric_name=False), Module()
    ours = for_lightning.RendezvousCallback(file := folder / "notice.ckpt")
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=4,
        accumulate_grad_batches=2,
        callbacks=[saver, EarlyStopping(monitor, patience=patience), ours],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **more,
    )
    trainer.fit(module, range(BATCHES), range(2), ckpt_path=file if file.exists() else None)
    return {
        "evaluations": launcher.all_of("evaluated"),
        "best": Path(saver.best_model_path).stem,
        "rate": trainer.optimizers[0].param_groups[0]["lr"],
        "weight": [module.layer.weight.item(), module.average.item()],
        "batches": launcher.all_of("step", "accumulation"),
        "epochs": [] if is_end_slow else launcher.all_of("epoch end"),
    }


def play(trainer, settings, moment):
    launcher = Launcher(moment)
    with tempfile.TemporaryDirectory() as folder:
        while True:
            torch.manual_seed(0)
            with suppress(Restart):
                end = globals()[f"with_{trainer}"](Path(folder), launcher, **settings)
                return {"end": end, "has_saved": bool(launcher.restarts) or "notice.ckpt" in os.listdir(folder)}


def try_to_play(*scene):
    try:
        return play(*scene)
    except Exception as error:
        return {"error": repr(error)}


gc.freeze()  # Transformers collects all garbage before each training
results = {
    name: {moment: try_to_play(name.split()[0], settings, moment) for moment in ("never", *moments)}
    for name, (settings, moments) in json.loads(sys.argv[1]).items()
}
Path(sys.argv[2]).write_text(json.dumps(results))
