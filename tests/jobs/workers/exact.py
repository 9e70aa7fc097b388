"""Runs one job of the sweep in ``trainers/exact/``.

Its arguments are the trainer, the job's fields as JSON, the working directory, and the step in which rank 0 waits to
be killed.
"""

import importlib
import json
import os
import signal
import sys
from dataclasses import asdict
from pathlib import Path

import torch.distributed as dist

sys.path.insert(0, str(Path(__file__).parents[3]))
sys.path.insert(0, str(Path(__file__).parent))
from progress import Progress

signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a fork has the handlers of its launcher
name, fields, folder, kill_step = sys.argv[1:]
log = Progress()
rank = int(os.environ["RANK"])


def reach(kind, step):
    if kind != "batch":
        return
    log.say("batch", step=step, round=int(os.environ["RDZV_ROUND"]))

    mark = Path("held")
    if rank == 0 and step == int(kill_step) and not mark.exists():
        mark.touch()
        log.say("held")
        signal.pause()


os.chdir(folder)
trainer = importlib.import_module(f"tests.jobs.trainers.exact.with_{name}")
trainer.enter_rank(rank)
ending = trainer.train(trainer.Job(**json.loads(fields)), reach, has_callbacks=True)
log.say("ending", **asdict(ending))
dist.destroy_process_group()
