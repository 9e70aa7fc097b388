"""The sweep's job for Transformers."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path

import safetensors.torch
import torch
import transformers
from accelerate.state import AcceleratorState
from transformers.trainer_utils import get_last_checkpoint

from tests.jobs.trainers.sweep.setups import LAST_STEP, Setup

CALLBACK_MODULE = "huggingface"
FINDER_MODULE = "marks"


class Model(torch.nn.Linear):
    def forward(self, inputs, labels):
        return {"loss": (super().forward(inputs) - labels).square().mean()}


class Trainer(transformers.Trainer):
    slope = -1.0

    def evaluate(self, *_, **__):
        """The loss steadily falls or rises, without the time of a real evaluation."""
        metrics = {"eval_loss": self.state.global_step * self.slope}
        self.control = self.callback_handler.on_evaluate(self.args, self.state, self.control, metrics)
        return metrics


class AdapterTrainer(Trainer):
    """As with PEFT, a checkpoint has no full model."""

    def _save(self, output_dir=None, state_dict=None):
        os.makedirs(output_dir, exist_ok=True)
        safetensors.torch.save_file({"bias": self.model.bias.data}, f"{output_dir}/adapter_model.safetensors")

    def _load_from_checkpoint(self, folder, model=None):
        self.model.load_state_dict(safetensors.torch.load_file(f"{folder}/adapter_model.safetensors"), strict=False)


class AddsFile(transformers.TrainerCallback):
    def on_save(self, args, state, *_, **__):
        torch.save({}, f"{args.output_dir}/checkpoint-{state.global_step}/ema.pt")


class Watch(transformers.TrainerCallback):
    def __init__(self, setup: Setup, start):
        self.plan = setup
        self.start = start
        self.trainer = None

    def on_train_begin(self, _args, state, *_, **__):
        self.start.begin(state.global_step)

    def on_step_begin(self, _args, state, *_, **__):
        if self.start.has_done_enough(state.global_step):
            self.trainer.accelerator.wait_for_everyone()
            self.start.stop()
        self.start.enter_step(state.global_step + 1)
        self.reach("on_step_begin", state)

    def on_optimizer_step(self, _args, state, *_, **__):
        self.reach("on_optimizer_step", state)

    def on_save(self, _args, state, *_, **__):
        self.reach("on_save", state)

    def reach(self, event: str, state) -> None:
        """Do what the trainer's timer does three seconds after SIGTERM."""
        if self.start.is_first and self.plan.sigterm == (event, state.global_step):
            saver = next(each for each in self.trainer.callback_handler.callbacks if hasattr(each, "jit_manager"))
            saver.jit_manager.is_checkpoint_requested = True


def train(setup: Setup, ours, start) -> None:
    """Train with our two lines, or with the trainer's own resume if ``ours`` is None."""
    options = {"save_steps": 2, "max_steps": LAST_STEP if start.is_first else 99} | setup.options
    if options["save_steps"] < 1:  # a share of all steps
        options["max_steps"] = LAST_STEP
    arguments = transformers.TrainingArguments(
        setup.folder,
        per_device_train_batch_size=1,
        optim="sgd",
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        **options,
    )

    callbacks = [AddsFile()] if setup.callback_adds_file else []
    if ours:
        callbacks.append(ours.AtomicCheckpoints())
    watch = Watch(setup, start)

    data = [{"inputs": torch.ones(1), "labels": torch.ones(1)}] * 2 * setup.ranks
    kind = AdapterTrainer if setup.saves_adapter else Trainer
    trainer = kind(Model(1, 1), arguments, train_dataset=data, eval_dataset=data, callbacks=[*callbacks, watch])
    trainer.slope = 1.0 if setup.is_first_save_best else -1.0
    watch.trainer = trainer

    os.makedirs(arguments.output_dir, exist_ok=True)
    if ours:
        checkpoint = ours.latest_checkpoint(setup.folder or arguments.output_dir)
    else:
        checkpoint = get_last_checkpoint(arguments.output_dir)
    trainer.train(resume_from_checkpoint=checkpoint if setup.resumes else None)


def complete_steps(setup: Setup, work: Path) -> list[int]:
    """Find out by loading each checkpoint, and not with the code under test."""
    steps = []
    for folder in work.rglob("checkpoint-*"):
        if not re.fullmatch(r"checkpoint-\d+", folder.name):
            continue

        try:
            safetensors.torch.load_file(next(folder.glob("*model.safetensors")))
            for name in expected_files(setup, folder):
                torch.load(folder / name, weights_only=False)
            steps.append(json.loads((folder / "trainer_state.json").read_text())["global_step"])
        except Exception:
            continue

    if setup.has_own_disks:  # each node needs its copy
        return [step for step in steps if steps.count(step) == setup.ranks]
    return steps


def expected_files(setup: Setup, folder: Path) -> list[str]:
    names = ["ema.pt"] if setup.callback_adds_file else []
    if setup.options.get("save_only_model"):
        return names

    names += ["optimizer.pt", "scheduler.pt"]
    if setup.has_own_disks:
        rank = folder.parents[1].name.removeprefix("disk")
        return [*names, f"rng_state_{rank}.pth"]
    if setup.ranks > 1:
        return names + [f"rng_state_{rank}.pth" for rank in range(setup.ranks)]
    return [*names, "rng_state.pth"]


def reset() -> None:
    """Let the next training of this process begin as in a new process."""
    AcceleratorState._reset_state(reset_partial_state=True)
