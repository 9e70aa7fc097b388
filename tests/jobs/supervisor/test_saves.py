"""A save in place outlives the loss of another node. The table ``supervise.txt`` has the conditions."""

from __future__ import annotations

import signal
import zipfile
from collections.abc import Iterator

import pytest
from rdzv_redis import RedisServer

from tests.jobs.launcher import CONF, TRAINERS, Job, MakeJob, python_path
from tests.jobs.queries import wait_for_log
from tests.jobs.snippets import HEAD

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(400)]

SLOW_DISK = """
if life:
    sys.exit(0)
import torch

class SlowFile:
    '''Its first write lasts until the test says that the launcher waits.'''

    def __init__(self, path):
        self.file = open(path, "wb", buffering=0)

    def write(self, data):
        if not self.file.tell():
            while not os.path.exists("launcher-waits"):
                self.file.write(bytes(2**18))
                Path("saving").touch()
                self.file.seek(0)
                time.sleep(0.02)
            self.file.truncate(0)
        return self.file.write(data)

    def flush(self):
        pass

torchs_save = torch.save
torch.save = lambda state, path: torchs_save(state, SlowFile(path))
"""

WITH_GLOO = """
import torch.distributed as dist
from rdzv_core import worker

worker.notice()  # so our own handler catches SIGTERM
dist.init_process_group("gloo")
dist.barrier()
if rank == 0:
    torch.save(torch.ones(10), "checkpoint.pt")
if rank == 1:
    wait_for("lost")  # it then fails for its lost peer, beside the rank that saves
dist.barrier()
"""

WITHOUT_NOTICES = """
import signal
signal.signal(signal.SIGTERM, {handler})
if rank == 0:
    torch.save(torch.ones(10), "checkpoint.pt")
wait_for("never")
"""

WITH_TRANSFORMERS = """
if rank == 1:
    wait_for("never")
for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE"):
    del os.environ[name]  # it trains alone
import transformers

class Model(torch.nn.Linear):
    def forward(self, labels):
        return {"loss": super().forward(labels).sum()}

arguments = transformers.TrainingArguments("checkpoints", max_steps=1, use_cpu=True, report_to=[])
transformers.Trainer(Model(1, 1), arguments, train_dataset=[{"labels": torch.ones(1)}] * 8).train()
wait_for("never")
"""


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    with RedisServer() as server:
        yield server.endpoint


def lose_second_node_during_a_save(job: Job, program: str, *, is_preempted: bool = False) -> None:
    job.arguments = [HEAD + SLOW_DISK + program]
    for number, name in enumerate("ab", 1):
        job.local_addr = f"127.0.0.{number}"
        job.start(name)
    job.wait((job.folder / "saving").exists, "the save")

    if is_preempted:
        wait_for_log(job, job.nodes["b"], "SIGTERM gives the workers")
        job.nodes["b"].signal(signal.SIGTERM)
    else:
        job.nodes["b"].kill()
    wait_for_log(job, job.nodes["a"], "A worker is saving, so SIGTERM waits until it has finished, for at most 30 s.")


def test_script_that_asks_for_notices_completes_its_save_beside_a_failed_worker(make_job: MakeJob, endpoint):
    job = make_job("1:2", backend="redis", endpoint=endpoint, worker="snippet", workers_per_node=2, patience=180)
    job.conf = {**CONF, "keep_alive_interval": 20, "leave_notice": 25, "hang_timeout": 300}
    lose_second_node_during_a_save(job, WITH_GLOO)

    (job.folder / "lost").touch()
    wait_for_log(job, job.nodes["a"], "The worker of local rank 1")
    (job.folder / "launcher-waits").touch()

    job.expect_to_end_well("a")
    assert zipfile.is_zipfile(job.folder / "checkpoint.pt")


@pytest.mark.parametrize(
    ("handler", "is_preempted"),
    [
        pytest.param("lambda *_: os._exit(1)", False, id="a handler after a death"),
        pytest.param("signal.SIG_DFL", True, id="no handler at a preemption"),
    ],
)
def test_script_that_knows_no_notices_completes_its_save(make_job: MakeJob, endpoint, handler, is_preempted):
    job = make_job("1:2", backend="redis", endpoint=endpoint, worker="snippet", patience=180)
    job.conf = {**CONF, "keep_alive_interval": 20, "leave_notice": 1}
    lose_second_node_during_a_save(job, WITHOUT_NOTICES.format(handler=handler), is_preempted=is_preempted)

    (job.folder / "launcher-waits").touch()

    job.expect_to_end_well("a")
    assert zipfile.is_zipfile(job.folder / "checkpoint.pt")


@pytest.mark.before_release
def test_a_save_completes_if_the_preempted_leader_does_not_end_its_notice(make_job: MakeJob, endpoint):
    job = make_job("1:2", backend="redis", endpoint=endpoint, worker="snippet", patience=180)
    job.conf = {**CONF, "keep_alive_interval": 20, "leave_notice": 3}
    job.arguments = [HEAD + SLOW_DISK + WITHOUT_NOTICES.format(handler="signal.SIG_DFL")]
    job.local_addr = "127.0.0.2"
    leader = job.start("leader", LOGLEVEL="DEBUG")
    wait_for_log(job, leader, "This node leads the run")
    job.local_addr = "127.0.0.1"
    saver = job.start("saver")
    job.wait((job.folder / "saving").exists, "the save")
    wait_for_log(job, leader, "SIGTERM gives the workers")

    leader.signal(signal.SIGTERM)
    wait_for_log(job, saver, "restarts when all workers have saved")
    leader.signal(signal.SIGSTOP)
    wait_for_log(job, saver, "A worker is saving, so SIGTERM waits")
    leader.kill()
    (job.folder / "launcher-waits").touch()

    job.expect_to_end_well("saver")
    assert zipfile.is_zipfile(job.folder / "checkpoint.pt")


@pytest.mark.before_release
@pytest.mark.needs_trainers
def test_transformers_completes_its_checkpoint_without_our_callback(make_job: MakeJob, endpoint):
    job = make_job("1:2", backend="redis", endpoint=endpoint, worker="snippet", patience=180)
    job.conf = {**CONF, "keep_alive_interval": 20}
    job.environment = {"PYTHONPATH": python_path(TRAINERS)}
    lose_second_node_during_a_save(job, WITH_TRANSFORMERS)

    (job.folder / "launcher-waits").touch()

    job.expect_to_end_well("a")
    assert (job.folder / "checkpoints/checkpoint-1/trainer_state.json").exists()
