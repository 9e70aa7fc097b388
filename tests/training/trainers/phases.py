"""Gives real trainers a notice in each phase, resumes them, and writes down how each training has ended.

An epoch has three steps of two batches. The evaluation likes step 6 best. All hooks use lists that the steps fill.
"""

import gc
import json
import logging
import os
import sys
import tempfile
import traceback
from contextlib import nullcontext, suppress
from pathlib import Path
from unittest import mock

import lightning
import torch
import transformers
from lightning.pytorch import callbacks
from transformers.trainer_utils import get_last_checkpoint

from rdzv_core import worker
from rdzv_core.worker import huggingface as for_transformers
from rdzv_core.worker import lightning as for_lightning

BATCHES, BEST = 6, 6

FLAWS = {
    "": nullcontext,
    "old version": lambda: mock.patch("lightning.__version__", "2.4.0"),
    "rounds down": lambda: mock.patch("transformers.__version__", "4.51.3"),
    "forgets the epoch": lambda: mock.patch("accelerate.data_loader.DataLoaderShard.set_epoch"),
}
"""What the versions that we do not support would do."""


class Restart(BaseException):
    pass


class Launcher(logging.Handler):
    """Gives a notice when the training first reaches a moment, such as "evaluation 6".

    A ``short`` notice ends in the next evaluation.
    """

    def __init__(self, moment, short=False):
        super().__init__()
        self.moment, self.is_short = moment, short
        self.has_notice, self.restarts, self.seen, self.warnings = None, 0, [], []
        self.last_step = None
        worker.notice, worker.saved = lambda: self.has_notice, self.restart
        logging.getLogger("rdzv_core.worker").handlers = [self]

    def emit(self, record):
        self.warnings.append(record.getMessage())

    def reach(self, phase, number):
        name = f"{phase} {number}"
        if self.has_notice and self.is_short and phase.endswith("evaluation"):
            self.restart()
        if name == self.moment and name not in self.seen:
            self.has_notice = True
        self.seen.append(name)

    def restart(self, **_):
        self.has_notice = None
        self.restarts += 1
        self.last_step = self.all_of("step")[-1]
        raise Restart

    def all_of(self, *phases):
        """A short notice repeats steps. No other may."""
        names = [name for name in self.seen if name.startswith(phases)]
        return list(dict.fromkeys(names)) if self.is_short else names


class Average:
    """A moving average of a weight, which takes the weight's place during an evaluation."""

    def __init__(self, value=0.0):
        self.value = value

    def update(self, weight):
        self.value = (self.value + weight.item()) / 2

    def swap(self, weight):
        self.value, weight.data = weight.item(), torch.full_like(weight, self.value)


def with_transformers(folder, launcher, *, patience=9, datasets=False, ema=False, refuses=None, stream=False, **more):
    class Model(torch.nn.Linear):
        def forward(self, labels):
            step = trainer.state.global_step
            if not self.training:
                launcher.reach("evaluation" if labels.item() < 2 else "second evaluation", step)
                return {"loss": torch.tensor(abs(step - BEST + 0.1))}
            launcher.reach("step" if trainer.accelerator.sync_gradients else "accumulation", step + 1)
            return {"loss": super().forward(labels + torch.rand(1)).sum()}

    class Trainer(transformers.Trainer):
        def evaluate(self, *args, **kwargs):
            if not ema:
                return super().evaluate(*args, **kwargs)
            average = Average(self.model.average.item())
            average.swap(self.model.weight)
            metrics = super().evaluate(*args, **kwargs)
            average.swap(self.model.weight)
            return metrics

    class Later(transformers.TrainerCallback):
        def on_train_begin(self, *_, **__):
            self.gathered = []

        def on_step_end(self, *_, model, **__):
            self.gathered.append(torch.ones(()))
            model.average.lerp_(model.weight.detach().sum(), 0.5)

        def on_evaluate(self, _args, state, *_, **__):
            if not trainer.args.eval_on_start:
                torch.stack(self.gathered)
            if state.global_step == refuses:
                raise ValueError("the model has diverged")

        def on_save(self, _args, state, *_, **__):
            launcher.reach("save", state.global_step)

        def on_epoch_end(self, _args, state, *_, **__):
            launcher.reach("epoch end", state.global_step)
            if not stream:  # a resume may use it up without a step
                torch.stack(self.gathered)

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(rows)

    defaults = {
        "gradient_accumulation_steps": 2,
        "eval_strategy": "epoch",
        "save_strategy": "epoch",
        "load_best_model_at_end": True,
        "restore_callback_states_from_checkpoint": True,
    }
    arguments = transformers.TrainingArguments(
        str(folder),
        per_device_train_batch_size=1,
        per_device_eval_batch_size=1,
        num_train_epochs=4,
        learning_rate=0.1,
        lr_scheduler_type="reduce_lr_on_plateau",
        lr_scheduler_kwargs={"patience": 0, "factor": 0.5},
        metric_for_best_model="a_loss" if datasets else "loss",
        save_total_limit=2,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        **(defaults | more),
    )
    rows = [{"labels": float(number)} for number in range(BATCHES)]
    checks = {"a": rows[:2], "b": rows[2:4]} if datasets else rows[:2]
    ours = for_transformers.RendezvousCallback()
    model = Model(1, 1)
    model.register_buffer("average", torch.zeros(()))
    all_callbacks = [transformers.EarlyStoppingCallback(patience), ours, Later()]
    trainer = Trainer(model, arguments, None, Stream() if stream else rows, checks, callbacks=all_callbacks)
    trainer.train(resume_from_checkpoint=get_last_checkpoint(folder))
    assert not replaced_methods(trainer)
    return {
        "evaluations": [row["step"] for row in trainer.state.log_history if any("eval" in name for name in row)],
        "best": Path(trainer.state.best_model_checkpoint).name,
        "rate": trainer.optimizer.param_groups[0]["lr"],
        "weight": model.weight.item(),
        "average": model.average.item(),
        "batches": launcher.all_of("step", "accumulation"),
        "epochs": sorted(set(launcher.all_of("epoch end"))),
    }


def with_lightning(folder, launcher, *, patience=9, monitor="score", ema="", refuses=None, plateau=False, **more):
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
            if ema == "in the module":
                self.average += self.layer.weight.item()

        def validation_step(self, _batch, number):
            launcher.reach("second evaluation" if number else "evaluation", self.global_step)
            self.log("score", abs(self.global_step - BEST + 0.1) + number, batch_size=1)

        def on_validation_end(self):
            launcher.reach("evaluated", (self.global_step, trainer.callback_metrics["score"].item()))
            if not trainer.sanity_checking:
                max(self.gathered)
            if self.global_step == refuses:
                raise ValueError("the model has diverged")

        def on_save_checkpoint(self, _checkpoint):
            launcher.reach("save", self.global_step)

        def on_train_epoch_end(self):
            if self.gathered:  # Lightning may end an epoch again after a resume
                launcher.reach("epoch end", self.global_step)

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
            schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
            if plateau:
                schedule = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, factor=0.5)
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "monitor": monitor}}

    class Swapper(lightning.Callback, Average):
        def on_train_batch_end(self, _trainer, module, *_):
            self.update(module.layer.weight)

        def on_validation_start(self, _trainer, module):
            self.swap(module.layer.weight)

        on_validation_end = on_validation_start

        def state_dict(self):
            return {"value": self.value}

        def load_state_dict(self, state):
            self.value = state["value"]

    module, swapper = Module(), Swapper()
    saver = callbacks.ModelCheckpoint(folder, "checkpoint-{step}", monitor, auto_insert_metric_name=False)
    ours = for_lightning.RendezvousCallback(folder / "notice.ckpt")
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=4,
        accumulate_grad_batches=2,
        callbacks=[saver, callbacks.EarlyStopping(monitor, patience=patience), *[swapper] * (ema == "swaps"), ours],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **more,
    )
    newest = max(folder.glob("*.ckpt"), key=os.path.getmtime, default=None)
    trainer.fit(module, range(BATCHES), range(2), ckpt_path=newest)
    assert replaced_methods(trainer, trainer.fit_loop, trainer.fit_loop.epoch_loop) == ["save_checkpoint"]
    return {
        "evaluations": launcher.all_of("evaluated"),
        "best": Path(saver.best_model_path).stem,
        "rate": trainer.optimizers[0].param_groups[0]["lr"],
        "weight": module.layer.weight.item(),
        "average": module.average.item() + swapper.value,
        "batches": launcher.all_of("step", "accumulation"),
        "epochs": launcher.all_of("epoch end"),
    }


def replaced_methods(*owners):
    return [name for owner in owners for name in vars(owner) if callable(getattr(type(owner), name, None))]


def play(trainer, settings, moment):
    settings = dict(settings)
    launcher = Launcher(moment, settings.pop("short", False))
    stored = settings.pop("stored", None)
    end = None
    with tempfile.TemporaryDirectory() as folder, FLAWS[settings.pop("flaw", "")]():
        if stored and moment != "never":  # an earlier release has trained until the notice
            os.chdir(Path(stored, moment))
            folder, launcher.seen = "checkpoints", json.loads(Path("seen.json").read_text())
        while end is None:
            torch.manual_seed(0)
            try:
                with suppress(Restart):
                    end = globals()[f"with_{trainer}"](Path(folder), launcher, **settings)
            except Exception as error:
                traceback.print_exc()
                end = {"error": repr(error)}
    return {"end": end, "restarts": launcher.restarts, "warnings": launcher.warnings, "saved_after": launcher.last_step}


def count_all_reduces(trainer, settings):
    """In a process group of one worker, only the callback makes any."""
    with mock.patch("torch.distributed.all_reduce", wraps=torch.distributed.all_reduce) as all_reduce:
        end = play(trainer, settings, "never")["end"]
    steps = [name for name in end["batches"] if "step" in name]
    return {"all_reduces": all_reduce.call_count, "steps": len(steps), "epochs": len(end["epochs"])}


if __name__ == "__main__":
    gc.freeze()  # Transformers collects all garbage before each training
    scenes, counted = json.loads(sys.argv[1])
    results = {
        name: {moment: play(name.split()[0], settings, moment) for moment in ("never", *moments)}
        for name, (settings, moments) in scenes.items()
    }
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    for name in counted:
        results[name]["count"] = count_all_reduces(name.split()[0], scenes[name][0])
    Path(sys.argv[2]).write_text(json.dumps(results))
