"""Sends SIGTERM to a real trainer with ``enable_jit_checkpoint``, and writes down what follows in each scene."""

import gc
import json
import math
import multiprocessing
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments, trainer_jit_checkpoint

from rdzv_core import worker
from rdzv_core.worker.huggingface import RendezvousCallback
from rdzv_launcher.worker import sigterm
from rdzv_launcher.worker.board import LauncherBoard, Notice, Sigterm


class Restart(BaseException):
    pass


def play(folder, *, meaning="IS_NOTICE", at="step 2", own_handler=False, added_late=False, notice_every=1):
    """This process is also its own launcher. ``meaning`` is what that says of the signal."""
    board = LauncherBoard("run", 1)
    board.sigterm = Sigterm.ENDS if meaning == "ENDS" else Sigterm.MAY_BE_NOTICE

    def note(event):
        with Path(f"{folder}.txt").open("a") as file:
            print(event, file=file)

    def reach(moment):
        if moment != at:
            return
        board.sigterm = Sigterm[meaning]
        if meaning == "IS_NOTICE":
            board.post(Notice("a preemption", math.inf))
        signal.raise_signal(signal.SIGTERM)

    def saved(**_):
        note("waits")
        raise Restart

    class Model(torch.nn.Linear):
        def forward(self, labels):
            reach(f"step {trainer.state.global_step + 1}")
            return {"loss": super().forward(labels).sum()}

    class Saves(TrainerCallback):
        def on_save(self, *_, **__):
            note("on_save")

    worker.saved = saved
    ours = RendezvousCallback(notice_every=notice_every)
    arguments = TrainingArguments(
        folder, max_steps=4, save_strategy="no", use_cpu=True, report_to=[], enable_jit_checkpoint=True
    )
    callbacks = [Saves()] if added_late else [Saves(), ours]
    trainer = Trainer(Model(1, 1), arguments, None, [{"labels": torch.ones(1)}] * 80, callbacks=callbacks)
    if added_late:
        trainer.add_callback(ours)
    if own_handler:
        signal.signal(signal.SIGTERM, lambda *_: note("own handler"))

    with suppress(Restart):
        reach("start")
        trainer.train()
        reach("end")
        note(f"returns after step {trainer.state.global_step}")
    for checkpoint in Path(folder).glob("checkpoint-*"):
        note(checkpoint.name)


# Neither the trainer nor our handler waits, so the step of each save is certain.
trainer_jit_checkpoint.threading = SimpleNamespace(Timer=lambda _seconds, action: SimpleNamespace(start=action))
sigterm.PATIENCE = 0.0

os.environ.update(RANK="0", TORCHELASTIC_RUN_ID="run")
gc.freeze()  # Transformers collects all garbage before each training
for name, settings in json.loads(sys.argv[1]).items():
    Path(f"{name}.txt").touch()
    process = multiprocessing.get_context("fork").Process(target=play, args=[name], kwargs=settings)
    process.start()
    process.join()
