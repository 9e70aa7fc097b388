"""Real trainers resume after a kill: the examples in ``docs/resumable.md`` as they are printed, and a whole job."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from rdzv_redis import RedisServer

from tests.torchrun.fork_server import ForkServer
from tests.torchrun.launcher import CONF, TRAINERS, WORKERS, MakeJob
from tests.torchrun.looking import others, steps_in, wait_for_world, with_rank

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.needs_trainers,
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.xdist_group("trainers"),
]

PAGE = Path(__file__).parents[2] / "docs" / "resumable.md"
SAVES_AT, STOPS_AT = 100, 103

COMMON = f"""
import os, signal, sys, threading, torch
from progress import Progress

signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a fork has the handlers of its launcher
os.chdir(sys.argv[1])
progress = Progress()
data = [{{"labels": torch.ones(1)}}] * 20_000

def compute(layer, labels, steps_done):
    progress.say("step", step=steps_done + 1)
    if progress.life > 0 or steps_done + 1 == {STOPS_AT}:
        threading.Event().wait()
    return layer(labels).sum()
"""
GIVEN = {
    "lightning": """
from lightning import LightningModule

class Model(LightningModule):
    def training_step(self, batch):
        return compute(self.layer, batch["labels"], self.global_step)

    def train_dataloader(self):
        return torch.utils.data.DataLoader(data)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)
""",
    "transformers": f"""
from transformers import TrainingArguments

class Model(torch.nn.Module):
    def forward(self, labels):
        return {{"loss": compute(self.layer, labels, trainer.state.global_step)}}

arguments = TrainingArguments("checkpoints", use_cpu=True, save_steps={SAVES_AT}, report_to=[])
""",
}
"""What an example leaves to its reader."""

MODEL = "model = Model()\nmodel.layer = torch.nn.Linear(1, 1)\n"


@pytest.fixture(scope="module")
def forks() -> Iterator[ForkServer]:
    with ForkServer(["lightning", "transformers.trainer"], [TRAINERS]) as server:
        yield server


@pytest.fixture
def endpoint() -> Iterator[str]:
    with RedisServer() as server:
        yield server.endpoint


@pytest.mark.parametrize("package", GIVEN)
def test_the_example_resumes_after_a_crash(
    endpoint: str, forks: ForkServer, make_job: MakeJob, tmp_path: Path, package: str
):
    examples = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    (example,) = (text for text in examples if f"{package}.Trainer(" in text)
    find_progress = f"import sys; sys.path.insert(0, {str(WORKERS)!r})"
    (tmp_path / "train.py").write_text("\n".join([find_progress, COMMON, GIVEN[package], MODEL, example]))
    job = make_job("1:2", backend="redis", endpoint=endpoint, worker=str(tmp_path / "train"), fork_server=forks)
    job.conf, job.max_restarts = {**CONF, "keep_alive_interval": 20}, 1
    job.environment = {"PET_RUN_PATH": "1", "PET_START_METHOD": "fork"}  # the workers need no imports
    nodes = [job.start(name, str(tmp_path)) for name in "ab"]
    job.wait(lambda: all(steps_in(node, 0) == STOPS_AT for node in nodes), "the steps after the checkpoint")
    if package == "transformers":  # as if it crashes while it saves
        (tmp_path / "checkpoints" / f"checkpoint-{STOPS_AT}").mkdir()

    lost = with_rank(job, 0)
    lost.kill()
    (survivor,) = others(job, lost)
    wait_for_world(job, 1, survivor)
    assert job.nodes[survivor].progress("step")[STOPS_AT]["step"] == SAVES_AT + 1


WHOLE_JOB = """
import glob, os, signal, sys, threading, torch, lightning
from lightning.pytorch.callbacks import ModelCheckpoint
from progress import Progress

signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a fork has the handlers of its launcher
os.chdir(sys.argv[1])
progress = Progress()

class Model(lightning.LightningModule):
    def training_step(self, batch):
        progress.say("step", step=self.global_step + 1)
        if "disturbed" in sys.argv and os.environ["RDZV_ROUND"] == "1" and self.global_step == 10:
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # as for NCCL: no handler runs meanwhile
            threading.Event().wait()
        return (self.layer(batch) - 1).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.01)

torch.manual_seed(0)
model = Model()
model.layer = torch.nn.Linear(4, 1)
saver = ModelCheckpoint("checkpoints", save_top_k=-1)
trainer = lightning.Trainer(max_epochs=4, num_nodes=2, devices=1, strategy="ddp", callbacks=[saver], logger=False)
newest = max(glob.glob("checkpoints/*.ckpt"), default=None)
trainer.fit(model, torch.utils.data.DataLoader(torch.randn(16, 4), batch_size=2), ckpt_path=newest)
progress.say("weights", weights=model.layer.weight.tolist())
"""


def test_lightning_ends_with_the_same_model_after_a_kill(endpoint, forks, make_job: MakeJob, tmp_path: Path):
    (tmp_path / "train.py").write_text(f"import sys; sys.path.insert(0, {str(WORKERS)!r})\n{WHOLE_JOB}")
    jobs = {}
    for kind in ("calm", "disturbed"):
        job = make_job("2", backend="redis", endpoint=endpoint, worker=str(tmp_path / "train"), fork_server=forks)
        job.conf, job.max_restarts, job.arguments = {**CONF, "keep_alive_interval": 20}, 1, [str(job.folder), kind]
        job.environment = {"PET_RUN_PATH": "1", "PET_START_METHOD": "fork"}
        jobs[kind], nodes = job, [job.start(name) for name in "ab"]
    job.wait(lambda: all(steps_in(node, 0) == 11 for node in nodes), "a step in the third epoch")

    nodes[0].kill()
    job.start("replacement")
    job.expect_to_end_well("b", "replacement")
    jobs["calm"].expect_to_end_well()
    assert "they have not ended 2 s after SIGTERM" in nodes[1].log()
    assert nodes[1].progress("step")[11]["step"] == 9
    assert nodes[1].progress("weights")[0]["weights"] == jobs["calm"].nodes["a"].progress("weights")[0]["weights"]
