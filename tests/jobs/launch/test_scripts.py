"""The shapes of public launch scripts, on real hosts: what works with torch alone works with ``RDZV_OVERRIDE``.

Each is started twice at the same time, on two pairs of hosts. With the variable, both jobs have one store.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.jobs.lan import Lan
from tests.jobs.launcher import WORKERS

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.needs_namespaces,
    pytest.mark.slow,
    pytest.mark.timeout(400),
    pytest.mark.xdist_group("hosts"),
]

STATIC = "torchrun --nnodes=2 --node_rank={rank} --master_port=29500"
C10D = "torchrun --nnodes=2 --rdzv_backend=c10d"
PET = "PET_NNODES=2 PET_NODE_RANK={rank} PET_MASTER_ADDR={name} PET_MASTER_PORT=29500"
SHAPES = {
    "torchtitan": f"SLURM_JOB_ID={{job}} {C10D} --rdzv_id=101 --rdzv_endpoint={{address}}:29500",
    "a fixed id, by hand": f"{C10D} --rdzv_id=101 --rdzv_endpoint={{address}}:29500",
    "two trainings in one Slurm job": f"SLURM_JOB_ID=7 {STATIC} --master_addr={{name}}",
    "AWS, without a port": f"SLURM_JOB_ID={{job}} {C10D} --rdzv_id={{job}} --rdzv_endpoint={{address}}",
    "ml-engineering": f"{C10D} --rdzv_endpoint={{address}}:6000 --node_rank={{rank}} --role=host{{rank}}: --tee=3",
    "SkyPilot": f"SKYPILOT_TASK_ID=sky-{{job}} {STATIC} --master_addr={{address}}",
    "SkyPilot with localhost": f"SKYPILOT_TASK_ID=sky-{{job}} {C10D} --rdzv_endpoint={{localhost}}:29500",
    "SageMaker": f"TRAINING_JOB_NAME=train-{{job}} {STATIC} --master_addr=algo-1",
    "TrainJob": f"JOB_NAME=train-{{job}} JOB_UID={{job}} {PET} torchrun",
    "PyTorchJob, Volcano and LeaderWorkerSet": f"{PET} torchrun",
    "OpenMMLab": f"SLURM_JOB_ID={{job}} {STATIC} --master_addr={{loopback}}",
    "the master as a name and as an address": f"{STATIC} --master_addr={{name_or_address}}",
    "all interfaces on node 0": f"SLURM_JOB_ID={{job}} {STATIC} --master_addr={{anywhere}}",
    "unequal nodes": f"{STATIC} --master_addr={{name}} --nproc-per-node={{workers}}",
    "a time stamp in the arguments": f"STAMP=1 {STATIC} --master_addr={{name}}",
}
"""Each begins with its variables."""
IN_CI = {"a fixed id, by hand", "PyTorchJob, Volcano and LeaderWorkerSet", "OpenMMLab"}

PROGRAM = """
import os, time, torch.distributed as dist
dist.init_process_group("gloo")
world = [None] * dist.get_world_size()
dist.all_gather_object(world, os.environ["RDZV_TEST_NODE"])
print("trains with", *sorted(set(world)), "in try", os.environ["TORCHELASTIC_RESTART_COUNT"], flush=True)
while not os.path.exists(os.environ["END"]):
    time.sleep(0.02)
dist.destroy_process_group()
"""


@pytest.fixture
def lan(tmp_path: Path) -> Iterator[Lan]:
    with Lan(tmp_path, "a0", "a1", "b0", "b1", "store") as lan:
        # With Debian's 127.0.1.1 for a host's own name, torch's c10d would not know its own address.
        names = "127.0.0.1 localhost\n" + "".join(f"{host.address} {name}\n" for name, host in lan.hosts.items())
        for name in "a0", "a1", "b0", "b1":
            lan.hosts[name].names.write_text(f"{names}{lan.hosts[f'{name[0]}0'].address} algo-1\n")
        yield lan


def typed_on(lan: Lan, host: str, shape: str) -> tuple[dict[str, str], list[str]]:
    """The variables and the words of a shape, for one host."""
    rank, master = int(host[1]), lan.hosts[f"{host[0]}0"]
    on_node_0 = {"localhost": "localhost", "loopback": "127.0.0.1", "anywhere": "0.0.0.0"}
    spellings = {name: master.address if rank else text for name, text in on_node_0.items()}
    spellings |= {"name": master.name, "address": master.address}
    spellings |= {"name_or_address": master.name if rank else master.address}
    words = shlex.split(shape.format(job=ord(host[0]), rank=rank, workers=1 + rank, **spellings))
    first = words.index("torchrun")
    variables = dict(word.split("=") for word in words[:first])
    stamp = [f"--out=run-{rank}"] if "STAMP" in variables else []
    return variables, [*words[first:], str(WORKERS / "snippet.py"), PROGRAM, *stamp]


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("shape", "way"),
    [
        pytest.param(shape, way, marks=[] if shape in IN_CI and way == "redis" else pytest.mark.exhaustive)
        for shape in SHAPES
        for way in ("torch alone", "redis", "c10d")
    ],
)
def test_a_script_that_is_started_twice_makes_two_jobs(make_job, lan, shape, way):
    with lan.hosts["store"].serve("rdzv_redis.server") as endpoint:
        job = make_job("2", backend="", endpoint="", patience=180)
        override = {"torch alone": "", "redis": endpoint, "c10d": "c10d"}[way]
        job.environment = {"RDZV_OVERRIDE": override, "END": str(job.folder / "end")}

        for name in "a0", "b1", "b0", "a1":
            variables, words = typed_on(lan, name, SHAPES[shape])
            job.run(name, words, **variables, **lan.hosts[name].environment)
        nodes = job.nodes.values()
        job.wait(
            lambda: all("trains" in node.log() for node in nodes) or any(node.process.poll() for node in nodes),
            "both jobs",
        )
        (job.folder / "end").touch()
        job.expect_to_end_well()

    for name, node in job.nodes.items():
        assert set(re.findall(r"trains with (\w+ \w+ in try \d)", node.log())) == {f"{name[0]}0 {name[0]}1 in try 0"}
        assert ("RDZV_OVERRIDE replaces" in node.log()) == bool(override)
