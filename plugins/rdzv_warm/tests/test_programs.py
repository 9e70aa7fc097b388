"""The leading imports of ten kinds of real program: how much runs ahead, and is the worker the same?"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from rdzv_warm import process
from rdzv_warm.process import Command, StandbyProcess

from tests.tiers import before_release

pytestmark = [pytest.mark.slow, pytest.mark.needs_torch, pytest.mark.needs_programs, pytest.mark.timeout(900)]

BUILD = Path(__file__).parents[3] / "build"

PROGRAMS = {
    "DDP with modules of its own": """
import torch.distributed as dist
from model import Config, Net
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler
""",
    "FSDP with checkpoints": """
import numpy as np
import torch.distributed.checkpoint as dcp
import yaml
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
""",
    "datasets with Transformers": """
import datasets
import torch
import transformers
from datasets import load_dataset
from transformers import AutoModelForCausalLM, AutoTokenizer, HfArgumentParser, Trainer, TrainingArguments
""",
    "Accelerate": """
import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from datasets import load_dataset
from tqdm.auto import tqdm
from transformers import AutoModelForSequenceClassification, get_scheduler
""",
    "TRL": """
from datasets import load_dataset
from trl import SFTConfig, SFTTrainer
""",
    "Lightning with Hydra": """
import hydra
import lightning as L
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from omegaconf import DictConfig
""",
    "TensorBoard": """
import tensorboard
import torch
from torch.utils.tensorboard import SummaryWriter
""",
    "Matplotlib": """
import matplotlib
matplotlib.use("Agg")
import matplotlib.pyplot as plt
import pandas as pd
import torch
from PIL import Image
""",
    "load_dotenv() first": """
from dotenv import load_dotenv
load_dotenv()
import torch
from huggingface_hub import constants
HOME = constants.HF_HOME
""",
    "graphs": """
import networkx as nx
import numpy as np
import torch
from safetensors.torch import load_file
""",
}

MODEL = """
import logging
from dataclasses import dataclass, field

import torch
from torch import nn

logger = logging.getLogger(__name__)

@dataclass(frozen=True)
class Config:
    widths: list[int] = field(default_factory=lambda: [8, 8])

class Net(nn.Module):
    def __init__(self, config: Config):
        super().__init__()

    @torch.no_grad()
    def generate(self): ...
"""

REPORT = """
print(time.process_time())
import json, logging, os, random, signal, sys, threading, warnings
import numpy, torch
torch.manual_seed(0), random.seed(0), numpy.random.seed(0)
net = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(net.parameters())
net(torch.randn(2, 4) * random.random() * numpy.random.rand()).sum().backward()
optimizer.step()
torch._inductor.runtime.cache_dir_utils.cache_dir()  # a warm worker gets the variable for it at the first use
loggers = {"": logging.root, **logging.root.manager.loggerDict}
print(json.dumps({
    "weights": net.weight.tolist(),
    "variables": dict(os.environ),
    "values": {name: value for name, value in globals().items() if isinstance(value, str)},
    "path": sys.path,
    "packages": sorted({name.partition(".")[0] for name in sys.modules} - {*sys.stdlib_module_names, "rdzv_warm"}),
    "filters": sorted(map(str, warnings.filters)),
    "loggers": {name: [one.level, len(one.handlers)] for name, one in loggers.items() if hasattr(one, "level")},
    "signals": [str(signal.getsignal(number)) for number in signal.Signals],
    "threads": [torch.get_num_threads(), threading.active_count()],
    "rank": getattr(getattr(sys.modules.get("lightning.fabric.utilities.rank_zero"), "rank_zero_only", 0), "rank", 0),
}))
"""

IN_CI = "FSDP with checkpoints"

NO_PAUSES = "import sys\nif p := sys.modules.get('rdzv_warm.standby.priority'):\n    p.PAUSE_FACTOR = 0"
"""Otherwise a standby gives way to the other tests for minutes."""


def finish(worker: subprocess.Popen) -> tuple[float, dict]:
    """Return the CPU seconds of a worker at the end of its imports, and all else that it shows."""
    assert worker.wait(400) == 0, Path("err").read_text()
    *printed, seconds, state = Path("out").read_text().splitlines()
    return float(seconds), {**json.loads(state), "out": printed, "err": Path("err").read_text()}


def compare(imports: str) -> tuple[float, str]:
    """Check that a warm worker equals a cold one. Return the share of import CPU ahead, and where it waited."""
    Path("program/train.py").write_text(f"import time{imports}{REPORT}")
    path = os.pathsep.join(map(str, [Path.cwd(), BUILD / "programs", BUILD / "trainers"]))
    variables = {name: os.environ[name] for name in ("PATH", "LD_LIBRARY_PATH") if name in os.environ}
    variables |= {"RANK": "3", "WORLD_SIZE": "4", "LOCAL_RANK": "1", "OMP_NUM_THREADS": "1", "PYTHONPATH": path}
    variables |= {"HOME": os.getcwd(), "TMPDIR": os.path.abspath("tmp"), "TORCHELASTIC_SIGNALS_TO_HANDLE": ""}
    given = Command((sys.executable, "-u", "program/train.py"), variables, (False, False))
    if "matplotlib" in imports:  # its first import fills a cache, and says so if that is slow
        subprocess.run([sys.executable, "-c", "import matplotlib.font_manager"], env=variables, check=True)
    with open("out", "w") as out, open("err", "w") as err:
        cold_seconds, cold = finish(subprocess.Popen(given.arguments, env=variables, stdout=out, stderr=err))
    standby = StandbyProcess(given)
    try:
        deadline = time.monotonic() + 400
        while not (where := standby.news()):
            assert time.monotonic() < deadline
            time.sleep(0.05)
        (child,) = (child for child in psutil.Process().children() if child.name() == "rdzv-standby")
        ahead = sum(child.cpu_times()[:2])
        with open("out", "w") as out, open("err", "w") as err:
            warm_seconds, warm = finish(standby.become(given, (out.fileno(), err.fileno())))
    finally:
        standby.kill()
    assert warm == cold, imports
    return 1 - (warm_seconds - ahead) / cold_seconds, where


@pytest.mark.before_release
@pytest.mark.parametrize("name", [name if name == IN_CI else before_release(name) for name in PROGRAMS])
def test_nine_tenths_of_the_imports_run_ahead_and_give_the_same_worker(name, tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(process, "ANSWER_SECONDS", 100)
    Path("tmp").mkdir()
    Path("program").mkdir()
    Path("program/model.py").write_text(MODEL)
    Path("program/.env").write_text("HF_HOME=${HOME}/models\n")
    Path("sitecustomize.py").write_text(NO_PAUSES)

    share, where = compare(PROGRAMS[name])
    print(f"{name}: {share:.0%} ahead, waits at {where}")

    if name == "Lightning with Hydra":  # the one of ten that must wait early
        assert re.search(r"rank_zero\.py:\d+, which uses RANK", where)
    else:
        assert share >= 0.9, where
