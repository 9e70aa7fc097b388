"""A real slurmctld and three slurmd, for test_slurm.py and test_slurm_signals.py.

The cluster has its own network, host name, process ids and cgroup, so it reaches nothing else, and ends with the test.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

import psutil
import pytest
from rdzv_testing.conformance import eventually

from rdzv_core.kit.servers import spawn
from tests.docs.examples.scene import PROGRAM, Scene

mark = pytest.mark
MARKS = [mark.exhaustive, mark.needs_slurm, mark.needs_namespaces, mark.needs_torch, mark.timeout(600)]

EXAMPLES = Path(__file__).parents[3] / "examples"
FREEZER = Path("/sys/fs/cgroup/freezer")
HAS_FREEZER = os.access(FREEZER / "tasks", os.W_OK)
WORKERS = {"fixed": 2, "elastic": 3, "spares": 2, "requeue": 2, "array": 3}
each_script = mark.parametrize("script", WORKERS)

CONFIGURATION = """
ClusterName=test
SlurmctldHost=head
SlurmUser=root
AuthType=auth/none
CredType=cred/none
AuthInfo=cred_expire=5
ProctrackType=proctrack/{tracking}
TopologyPlugin=topology/tree
MpiDefault=none
MailProg=/bin/true
MessageTimeout=60
SchedulerParameters=sched_interval=1,batch_sched_delay=0
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
KillOnBadExit=1
WaitTime=1
GresTypes=gpu
SelectType=select/cons_tres
StateSaveLocation={folder}/state
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdSpoolDir={folder}/%n
SlurmdPidFile={folder}/%n.pid
NodeName=n1 NodeHostname=head Port=7001 {gpus[0]}
NodeName=n[2-3] NodeHostname=head Port=[7002-7003] {gpus[1]}
PartitionName=all Nodes=ALL Default=YES
PartitionName=grace Nodes=ALL GraceTime=15
PartitionName=urgent Nodes=ALL PriorityTier=9
"""

BOOT = """
hostname head
ip link set lo up
ip address add 10.77.0.1/32 dev lo
mount --bind hosts /etc/hosts
mount --bind /dev/null /etc/resolv.conf
mkdir state n1 n2 n3
slurmctld -D &
for node in n1 n2 n3; do slurmd -D -N $node & done
touch booted
wait
"""


def until(what, condition):
    eventually(what, condition, within=300, every=0.5)  # with drain_bad_nodes, a hopeless job retries for two minutes


class Cluster:
    def __init__(self, folder: Path, init: psutil.Process, environment: dict[str, str]) -> None:
        self.folder, self.init, self.environment = folder, init, environment
        self.scene = Scene(folder)

    def run(self, *command: object) -> str:
        enter = ["nsenter", f"--target={self.init.pid}", "--net", "--uts", "--mount", "--pid", "--wd"]
        return subprocess.check_output([*enter, *map(str, command)], env=self.environment, text=True)

    def submit(self, script: str, *options: str, program: tuple[object, ...] = (PROGRAM,)) -> None:
        self.run("sbatch", "--output=job.log", *options, EXAMPLES / "slurm" / f"{script}.sbatch", *program)

    def start(self, script: str, *options: str) -> None:
        self.submit(script, *options)
        self.trains_on(WORKERS[script])

    def trains_on(self, workers: int) -> None:
        until(f"{workers} workers train", lambda: self.scene.trains_on(workers))
        self.scene.forget()

    def log(self) -> str:
        return (self.folder / "job.log").read_text()

    def preempt(self) -> None:
        self.run("sbatch", "--partition=urgent", "--nodes=3", "--exclusive", "--wrap=touch urgent; exec sleep infinity")
        until("the other job runs", (self.folder / "urgent").exists)

    def jobs(self, *fields: str) -> list[str]:
        """What Slurm says of the job, or of each task of the array."""
        lines = self.run("scontrol", "--oneliner", "show", "job", 1).splitlines()
        return sorted(" ".join(re.search(rf" {field}=(\S+)", line)[1] for field in fields) for line in lines)

    def await_end(self) -> set[str]:
        until("the job ends", lambda: not {*self.jobs("JobState")} & {"PENDING", "RUNNING", "COMPLETING"})
        return {*self.jobs("JobState", "ExitCode")}

    def ends_with(self, status: int) -> None:
        assert self.await_end() == {f"{'FAILED' if status else 'COMPLETED'} {status}:0"}
        assert self.scene.count("model written") == (status == 0)

    def finishes(self) -> None:
        self.scene.end("finish")
        self.ends_with(0)

    def set_state(self, nodes: str, state: str) -> None:
        self.run("scontrol", "update", f"NodeName={nodes}", f"State={state}", "Reason=test")

    def rdzv(self, verb: str, *arguments: str) -> str:
        return self.run("rdzv", verb, "slurm-test-1", *arguments, "--backend=folder", f"--endpoint={self.folder}/rdzv")

    def lose(self, node: str) -> None:
        worker = self.workers()[node]
        for process in (worker.parent(), worker):
            process.kill()
        self.set_state(node, "DOWN")

    def workers(self) -> dict[str, psutil.Process]:
        found = [process for process in self.init.children(recursive=True) if process.name().startswith("python")]
        return {process.environ()["SLURMD_NODENAME"]: process for process in found if "RANK" in process.environ()}


@contextmanager
def own_freezer(folder: Path):
    """Yield the command that mounts a new cgroup for Slurm in this folder. Remove that cgroup afterwards."""

    def remove() -> bool:
        for path, _, _ in os.walk(group, topdown=False):
            with suppress(OSError):  # its processes are still ending
                os.rmdir(path)
        return not group.exists()

    group = Path(tempfile.mkdtemp(prefix="rdzv-", dir=FREEZER))
    (folder / "freezer").mkdir()
    try:
        yield f"mount --bind {group} freezer"
    finally:
        eventually("the cgroup is removed", remove)


@contextmanager
def slurm_cluster(folder: Path, *, tracking: str, gpus: tuple[str, str] = ("", "")):
    """The folder's path must be short, because sockets are in it."""
    (folder / "slurm.conf").write_text(CONFIGURATION.format(folder=folder, gpus=gpus, tracking=tracking))
    if any(gpus):  # any device may stand for a GPU
        devices = {"n[1-3]": "null", "n[2-3]": "zero"}
        (folder / "gres.conf").write_text("".join(f"NodeName={n} Name=gpu File=/dev/{d}\n" for n, d in devices.items()))
    (folder / "topology.conf").write_text("SwitchName=leaf Nodes=n[1-3]\n")
    (folder / "cgroup.conf").write_text(f"CgroupPlugin=cgroup/v1\nCgroupMountpoint={folder}\n")
    (folder / "hosts").write_text("127.0.0.1 localhost\n10.77.0.1 head\n")
    environment = {
        "PATH": f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin",
        "SLURM_CONF": str(folder / "slurm.conf"),
        "TMPDIR": str(folder),
        "OMP_NUM_THREADS": "1",
        "SCENE": str(folder),
        "RDZV_LAST_CALL_TIMEOUT": "5",
        "RDZV_SCALE_UP_DELAY": "0",
    }
    command = ["/usr/bin/unshare", "--net", "--uts", "--pid", "--mount-proc", "--kill-child", "sh", "-ec"]
    with (
        own_freezer(folder) if tracking == "cgroup" else nullcontext("") as mount,
        (folder / "log").open("wb") as log,
        spawn([*command, mount + BOOT], directory=folder, output=log, environment=environment) as outer,
    ):
        try:
            eventually("the cluster boots", (folder / "booted").exists)
            (init,) = psutil.Process(outer.pid).children()
            cluster = Cluster(folder, init, environment)
            eventually("all nodes are idle", lambda: cluster.run("sinfo", "-hpall", "-o%D %T") == "3 idle\n", every=0.5)
            yield cluster
            print(cluster.log())
        finally:
            outer.kill()
