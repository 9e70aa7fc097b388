"""The scripts of examples/slurm, under a real slurmctld and three slurmd.

The cluster has its own network, host name and process ids, so it reaches nothing else, and ends with the test.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from rdzv_testing.conformance import eventually

from rdzv_core.kit.servers import spawn
from rdzv_engine.runtime.slurm import numbers_all_nodes
from tests.docs.examples.scene import ENDINGS, PROGRAM, Scene

mark = pytest.mark
pytestmark = [mark.exhaustive, mark.needs_slurm, mark.needs_namespaces, mark.needs_torch, mark.timeout(600)]

EXAMPLES = Path(__file__).parents[3] / "examples"
WORKERS = {"fixed": 2, "elastic": 3, "spares": 2, "requeue": 2, "array": 3}
each_script = mark.parametrize("script", WORKERS)

CONFIGURATION = """
ClusterName=test
SlurmctldHost=head
SlurmUser=root
AuthType=auth/none
CredType=cred/none
AuthInfo=cred_expire=5
ProctrackType=proctrack/linuxproc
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
SelectType=select/{select}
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


@pytest.fixture
def gpus():
    return "", ""


@pytest.fixture
def cluster(tmp_path_factory, gpus):
    folder = tmp_path_factory.mktemp("slurm")  # short: sockets are in it
    select = "cons_tres" if any(gpus) else "linear"
    (folder / "slurm.conf").write_text(CONFIGURATION.format(folder=folder, gpus=gpus, select=select))
    if any(gpus):  # any device may stand for a GPU
        devices = {"n[1-3]": "null", "n[2-3]": "zero"}
        (folder / "gres.conf").write_text("".join(f"NodeName={n} Name=gpu File=/dev/{d}\n" for n, d in devices.items()))
    (folder / "topology.conf").write_text("SwitchName=leaf Nodes=n[1-3]\n")
    (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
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
    command = ["/usr/bin/unshare", "--net", "--uts", "--pid", "--mount-proc", "--kill-child", "sh", "-ec", BOOT]
    with (
        (folder / "log").open("wb") as log,
        spawn(command, directory=folder, output=log, environment=environment) as outer,
    ):
        try:
            eventually("the cluster boots", (folder / "booted").exists)
            (init,) = psutil.Process(outer.pid).children()
            cluster = Cluster(folder, init, environment)
            eventually("all nodes are idle", lambda: cluster.run("sinfo", "-hpall", "-o%D %T") == "3 idle\n", every=0.5)
            yield cluster
            print((folder / "job.log").read_text())
        finally:
            outer.kill()


@each_script
@mark.parametrize("ending", ENDINGS)
def test_the_job_ends_as_its_workers_do(cluster, script, ending):
    cluster.start(script)
    cluster.scene.end(ending)
    cluster.ends_with(ENDINGS[ending])
    assert {*cluster.jobs("Restarts")} == {"0"}


@each_script
def test_a_run_that_is_closed_by_hand_stays_ended(cluster, script):
    cluster.start(script)
    cluster.rdzv("close", "--yes")
    cluster.ends_with(71)


@each_script
@mark.parametrize("partition", ["all", "grace"])
def test_a_preempted_job_saves_and_returns_to_the_queue(cluster, script, partition):
    cluster.start(script, f"--partition={partition}")
    cluster.run("sbatch", "--partition=urgent", "--nodes=3", "--exclusive", "--wrap=touch urgent; sleep infinity")
    until("the other job runs", (cluster.folder / "urgent").exists)
    assert cluster.scene.count("saved") == WORKERS[script]
    assert {*cluster.jobs("JobState", "Restarts")} == {"PENDING 1"}


@mark.parametrize("signalled", ["the job", "the job, with a grace time", "one launcher"])
def test_a_script_that_saves_at_sigterm_completes_its_save(cluster, signalled):
    program = (Path(__file__).parents[2] / "jobs/workers/saves_at_sigterm.py", cluster.folder, 10)
    if signalled == "one launcher":  # Slurm does not signal the workers then
        program += ("asks",)
    cluster.submit("spares", f"--partition={'grace' if 'grace' in signalled else 'all'}", program=program)
    until("two workers train", lambda: len(list(cluster.folder.glob("trains-*"))) == 2)

    if signalled == "one launcher":
        _, worker = cluster.workers().popitem()
        worker.parent().terminate()
        assert cluster.await_end() == {"COMPLETED 0:0"}
    else:
        cluster.run("sbatch", "--partition=urgent", "--nodes=3", "--exclusive", "--wrap=touch urgent; sleep infinity")
        until("the other job runs", (cluster.folder / "urgent").exists)

    assert len(list(cluster.folder.glob("shard-*"))) == 2
    assert "all workers have saved or ended" in (cluster.folder / "job.log").read_text()


@each_script
def test_a_job_that_is_drained_by_hand_below_its_minimum_fails(cluster, script):
    cluster.start(script, "--export=ALL,RDZV_JOIN_TIMEOUT=20")
    count = 3 if script == "spares" else WORKERS[script]
    shown = eventually(
        "all are here", lambda: json.loads(cluster.rdzv("show", "--json")), until=lambda run: len(run["nodes"]) == count
    )
    for node in shown["nodes"][1:]:
        cluster.rdzv("drain", node["node_id"], "--yes")
    assert cluster.await_end() - {"FAILED 69:0"} == {"FAILED 75:0"}


@mark.parametrize("script", ["elastic", "array"])
def test_a_hopeless_job_ends_without_drain_bad_nodes_too(cluster, script):
    cluster.submit(script, "--export=ALL,RDZV_DRAIN_BAD_NODES=false", program=("--no-python", "false"))
    assert cluster.await_end() == {"FAILED 70:0"}


@each_script
def test_the_timeouts_of_each_script_reach_torchrun(cluster, script):
    cluster.start(script)
    log = (cluster.folder / "job.log").read_text()
    assert "hang_timeout=300 s" in log
    assert "stall_timeout=3600 s" in log
    assert ("drain_bad_nodes=" in log) == (script in ("elastic", "spares", "array"))


def test_an_empty_value_turns_the_hang_timeout_off(cluster):
    cluster.environment["RDZV_HANG_TIMEOUT"] = ""
    cluster.start("fixed")
    log = (cluster.folder / "job.log").read_text()
    assert ("hang_timeout=" in log, "stall_timeout=" in log) == (False, True)


def test_the_example_of_the_readme_trains(cluster):
    cluster.submit("fixed", program=(EXAMPLES / "kubernetes" / "train.py", "--steps=10"))
    assert cluster.await_end() == {"COMPLETED 0:0"}
    log = (cluster.folder / "job.log").read_text()
    assert "step 10 on 2 workers" in log
    assert "(10.77.0.1) joins" in log, "the nodes have no default route"


@mark.parametrize("gpus", [("Gres=gpu:1", "Gres=gpu:2")])
def test_each_node_starts_a_worker_for_each_of_its_own_gpus(cluster):
    cluster.submit("fixed", "--nodelist=n[1-2]", "--gpus=3")
    cluster.trains_on(3)


def test_an_elastic_job_finishes_without_a_drained_node(cluster):
    cluster.start("elastic")
    told = {node: worker.environ() for node, worker in cluster.workers().items()}
    assert {node: each["RANK"] for node, each in told.items()} == {"n1": "0", "n2": "1", "n3": "2"}
    assert numbers_all_nodes(told["n1"], told["n1"]["TORCHELASTIC_RUN_ID"], 3), "the ranks were in order by chance"
    cluster.set_state("n1", "DRAIN")
    cluster.trains_on(2)
    assert cluster.workers().keys() == {"n2", "n3"}
    cluster.finishes()


@mark.parametrize("nodes", ["n[2-3]", "n[1-3]"])
def test_an_elastic_job_that_slurm_drains_below_its_minimum_returns_to_the_queue(cluster, nodes):
    cluster.start("elastic")
    cluster.set_state(nodes, "DRAIN")
    until("it is requeued", lambda: cluster.jobs("JobState", "Restarts") == ["PENDING 1"])
    assert cluster.scene.count("saved") >= 3
    cluster.set_state(nodes, "RESUME")
    cluster.finishes()


def test_an_elastic_job_returns_to_the_queue_if_slurm_and_the_run_have_each_drained_a_node(cluster):
    cluster.start("elastic", "--export=ALL,RDZV_JOIN_TIMEOUT=20")
    shown = json.loads(cluster.rdzv("show", "--json"))
    cluster.rdzv("drain", next(node["node_id"] for node in shown["nodes"] if node["rank"] == 2), "--yes")
    cluster.trains_on(2)

    cluster.set_state("n2", "DRAIN")
    until("it is requeued", lambda: cluster.jobs("JobState", "Restarts") == ["PENDING 1"])


def test_a_spare_replaces_a_node_that_is_down(cluster):
    cluster.start("spares")
    node = max(cluster.workers())  # not the first node, which runs the script
    cluster.lose(node)
    cluster.trains_on(2)
    assert cluster.workers().keys() == {"n1", "n2", "n3"} - {node}
    cluster.finishes()


@mark.parametrize("script", ["fixed", "requeue"])
def test_a_job_that_needs_all_its_nodes_returns_to_the_queue_when_one_is_down(cluster, script):
    cluster.start(script)
    cluster.set_state(max(cluster.workers()), "DOWN")
    until("it is requeued", lambda: cluster.jobs("Restarts") == ["1"])
    cluster.trains_on(2)
    cluster.finishes()


def test_sigterm_before_the_time_limit_is_a_notice(cluster):
    cluster.start("fixed", "--time=3", "--signal=TERM@120")
    cluster.ends_with(143)
    assert cluster.scene.count("saved") == 2


def test_a_task_saves_before_its_time_limit_and_alone_returns_to_the_queue(cluster):
    cluster.submit("requeue", "--array=1-2", "--nodes=1")
    until("both train", lambda: cluster.scene.count("trains") == 2)
    cluster.run("scancel", "--batch", "--signal=USR1", "1_2")
    until("it trains again", lambda: cluster.scene.count("trains") == 3)
    assert cluster.scene.count("saved") == 1
    assert cluster.jobs("ArrayTaskId", "Restarts") == ["1 0", "2 1"]


def test_a_job_of_several_nodes_goes_on_after_its_time_limit_but_not_after_scancel(cluster):
    cluster.start("requeue")
    cluster.run("scancel", "--batch", "--signal=USR1", 1)
    cluster.trains_on(2)
    cluster.run("scancel", 1)
    cluster.await_end()
    assert cluster.jobs("JobState", "Restarts") == ["CANCELLED 1"]


def test_several_jobs_survive_their_first_node_and_a_late_one_does_not_train(cluster):
    cluster.start("array")
    cluster.set_state("n1", "DOWN")
    cluster.trains_on(2)
    cluster.finishes()
    assert cluster.jobs("Restarts") == ["0", "0", "1"]
