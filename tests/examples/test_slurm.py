"""The scripts of examples/slurm, under a real slurmctld and three slurmd.

The cluster has its own network, host name and process ids, so it reaches nothing else, and ends with the test.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from rdzv_testing.conformance import eventually

from rdzv_core.dynamic.runtime.slurm import numbers_all_nodes
from rdzv_core.kit.servers import spawn

mark = pytest.mark
pytestmark = [mark.exhaustive, mark.needs_slurm, mark.needs_namespaces, mark.needs_torch, mark.timeout(600)]

EXAMPLES = Path(__file__).parents[2] / "examples"

CONFIGURATION = """
ClusterName=test
SlurmctldHost=head
SlurmUser=root
AuthType=auth/none
CredType=cred/none
AuthInfo=cred_expire=10
ProctrackType=proctrack/linuxproc
TopologyPlugin=topology/tree
MpiDefault=none
MailProg=/bin/true
MessageTimeout=60
SchedulerParameters=sched_interval=2
StateSaveLocation={folder}/state
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdSpoolDir={folder}/%n
SlurmdPidFile={folder}/%n.pid
NodeName=n[1-3] NodeHostname=head Port=[7001-7003]
PartitionName=all Nodes=ALL Default=YES
"""

BOOT = """
hostname head
ip link set lo up
ip address add 10.77.0.1/32 dev lo
mount --bind hosts /etc/hosts
mkdir state n1 n2 n3
slurmctld -D &
for node in n1 n2 n3; do slurmd -D -N $node & done
touch booted
wait
"""


class Cluster:
    def __init__(self, folder: Path, init: psutil.Process, environment: dict[str, str]) -> None:
        self.folder, self.init, self.environment = folder, init, environment

    def run(self, *command: object) -> str:
        enter = ["nsenter", f"--target={self.init.pid}", "--net", "--uts", "--mount", "--pid", "--wd"]
        return subprocess.check_output([*enter, *map(str, command)], env=self.environment, text=True)

    def submit(self, script: str, *arguments: str) -> None:
        self.run("sbatch", EXAMPLES / "slurm" / script, EXAMPLES / "kubernetes" / "train.py", *arguments)

    def says(self, pattern: str) -> re.Match[str]:
        log = self.folder / "slurm-1.out"
        eventually("the job starts", log.exists)
        found = eventually(pattern, log.read_text, until=lambda text: re.search(pattern, text), within=240, every=0.2)
        return re.search(pattern, found)

    def workers(self) -> dict[str, psutil.Process]:
        found = [process for process in self.init.children(recursive=True) if process.name().startswith("python")]
        return {process.environ()["SLURMD_NODENAME"]: process for process in found if "RANK" in process.environ()}


@pytest.fixture
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("slurm")  # short: sockets are in it
    (folder / "slurm.conf").write_text(CONFIGURATION.format(folder=folder))
    (folder / "topology.conf").write_text("SwitchName=leaf Nodes=n[1-3]\n")
    (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
    (folder / "hosts").write_text("127.0.0.1 localhost\n10.77.0.1 head\n")
    environment = {
        "PATH": f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin",
        "SLURM_CONF": str(folder / "slurm.conf"),
        "TMPDIR": str(folder),
        "OMP_NUM_THREADS": "1",
        "RDZV_LAST_CALL_TIMEOUT": "200",
    }
    command = ["/usr/bin/unshare", "--net", "--uts", "--pid", "--mount-proc", "--kill-child", "sh", "-ec", BOOT]
    with (
        (folder / "log").open("wb") as log,
        spawn(command, directory=folder, output=log, environment=environment) as outer,
    ):
        try:
            eventually("the cluster boots", (folder / "booted").exists)
            (init,) = psutil.Process(outer.pid).children()
            cluster = Cluster(folder, init, environment)
            eventually("all nodes are idle", lambda: cluster.run("sinfo", "-ho", "%D %T") == "3 idle\n", every=0.5)
            yield cluster
        finally:
            outer.kill()


def test_a_fixed_job_ends_well(cluster):
    cluster.submit("fixed.sbatch", "--steps=10")
    cluster.says("step 10 on 2 workers")
    eventually("success", lambda: "JobState=COMPLETED" in cluster.run("scontrol", "show", "job", 1), every=0.5)


def test_an_elastic_job_goes_on_without_a_drained_node(cluster):
    cluster.submit("elastic.sbatch")
    cluster.says("step 10 on 3 workers")
    told = {node: worker.environ() for node, worker in cluster.workers().items()}
    assert {node: each["RANK"] for node, each in told.items()} == {"n1": "0", "n2": "1", "n3": "2"}
    assert told["n1"]["TORCHELASTIC_RUN_ID"] == "slurm-test-1"
    assert numbers_all_nodes(told["n1"], "slurm-test-1", 3), "the ranks were in order by chance"
    cluster.run("scontrol", "update", "NodeName=n1", "State=DRAIN", "Reason=test")
    cluster.says("on 2 workers")
    assert cluster.workers().keys() == {"n2", "n3"}


def test_a_spare_replaces_a_node_that_is_down(cluster):
    cluster.submit("spares.sbatch")
    cluster.says("step 10 on 2 workers")
    node, worker = max(cluster.workers().items())  # not the first node, which runs the script
    for process in (worker.parent(), worker):
        process.kill()
    cluster.run("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=test")
    cluster.says(r"rank 1 of 2 starts after step [1-9]")
    assert cluster.workers().keys() == {"n1", "n2", "n3"} - {node}


def test_a_job_saves_before_its_time_limit_and_goes_on_from_the_queue(cluster):
    cluster.submit("requeue.sbatch")
    cluster.says("step 10 on 2 workers")
    cluster.run("scancel", "--batch", "--signal=USR1", 1)
    cluster.says(r"rank 0 of 2 starts after step [1-9]")
    assert "Restarts=1" in cluster.run("scontrol", "show", "job", 1)
