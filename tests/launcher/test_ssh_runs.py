"""Which run a node of a Slurm job chooses, if ssh may have started the job's other nodes."""

from __future__ import annotations

from collections import defaultdict
from types import SimpleNamespace

import pytest
from rdzv_testing.memory import MemoryBackend

from rdzv_launcher.launch import master, run_search
from rdzv_launcher.launch.override import Override, read_override
from rdzv_launcher.launch.run_search import RunSearch
from tests.engine.node.sessions import RUN, SessionCluster, SessionNode

pytestmark = pytest.mark.needs_torch

ADOPTED = {"SLURM_JOB_ID": "7"}
BATCH = {**ADOPTED, "SLURM_CLUSTER_NAME": "lab"}
NEXT_JOB = {**BATCH, "SLURM_JOB_ID": "8"}
SRUN = {**BATCH, "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "2"}
ARRAY = {**BATCH, "SLURM_ARRAY_JOB_ID": "5", "SLURM_ARRAY_TASK_ID": "2"}
SSH: dict[str, str] = {}
MASTER = "node0:29500"
OTHER_PORT = "node0:29501"


class Store:
    """Runs with real sessions of jobs with two nodes. Each node is in the run that its search has found."""

    def __init__(self) -> None:
        self.runs: dict[str, SessionCluster] = defaultdict(SessionCluster)
        self.address_of_master = "10.0.0.1"

    def find(self, variables: dict[str, str], endpoint: str = MASTER) -> str:
        override = override_of(variables, endpoint)
        search = RunSearch(override.parameters, override.job, override.run_ids, override.same_runs, override.ssh_runs)
        return search.find_first()

    def start(self, variables: dict[str, str], endpoint: str = MASTER) -> SessionNode:
        run_id = self.find(variables, endpoint)
        job = override_of(variables, endpoint).in_run(run_id).job
        run = self.runs[run_id]
        node = run.node(f"node-{len(run.nodes)}", 2, 2)
        node.describe(attrs=job.attributes(fails_at_loss=False))
        node.join(600)
        run.advance(2)
        return node


def override_of(variables: dict[str, str], endpoint: str = MASTER, run_id: str = "none") -> Override:
    typed = SimpleNamespace(
        backend="c10d", endpoint=endpoint, run_id=run_id, local_addr=None, config={}, min_nodes=2, max_nodes=2
    )
    return read_override(typed, {"RDZV_OVERRIDE": "redis://127.0.0.1:1", **variables})


@pytest.fixture(autouse=True)
def store(monkeypatch) -> Store:
    store = Store()

    def open_run(_parameters, run_id):
        return SimpleNamespace(backend=MemoryBackend(store.runs[run_id].store, RUN), options={"connect_timeout": 0})

    monkeypatch.setattr(run_search, "_open_run", open_run)
    monkeypatch.setattr(master, "_resolve", lambda _: (store.address_of_master,))
    monkeypatch.setattr(master, "outer_address", lambda: "192.168.0.1")
    monkeypatch.setattr(master, "_addresses_without_bridges", lambda: ["192.168.0.1", "10.0.0.1"])
    monkeypatch.setattr(master.socket, "gethostbyaddr", lambda _: ("node0.example", [], []))
    return store


@pytest.mark.parametrize(
    ("present", "own", "run_id"),
    [
        pytest.param([], BATCH, "slurm-lab-7", id="nobody is there"),
        pytest.param([SSH], BATCH, MASTER, id="ssh"),
        pytest.param([BATCH, SSH], BATCH, MASTER, id="ssh comes later"),
        pytest.param([ADOPTED], BATCH, "slurm-7", id="pam_slurm_adopt"),
        pytest.param([ADOPTED], ARRAY, "slurm-7", id="pam_slurm_adopt in an array"),
        pytest.param([ADOPTED, SSH], BATCH, MASTER, id="only some hosts adopt"),
        pytest.param([SSH], ADOPTED, MASTER, id="an adopted node moves too"),
        pytest.param([SSH], SRUN, "slurm-lab-7", id="srun beside a leftover launcher"),
        pytest.param([SSH], SRUN | {"SLURM_STEP_NUM_TASKS": "1"}, "slurm-lab-7", id="one srun for each node"),
        pytest.param([SSH], SRUN | {"SLURM_PTY_PORT": "1"}, MASTER, id="an interactive shell"),
        pytest.param([SSH], BATCH | {"RDZV_RUN_ID": "slurm-lab-7"}, "slurm-lab-7", id="RDZV_RUN_ID"),
        pytest.param([SSH, BATCH], BATCH, MASTER, id="a spare"),
        pytest.param([SRUN, SRUN, SSH], BATCH, "slurm-lab-7", id="a spare of a job under srun"),
        pytest.param([SSH, BATCH], NEXT_JOB, "slurm-lab-8", id="another Slurm job trains there"),
        pytest.param([ADOPTED], NEXT_JOB, "slurm-lab-8", id="another Slurm job waits"),
    ],
)
def test_a_node_joins_the_run_of_ssh_only_if_its_job_is_there(store, present, own, run_id):
    for variables in present:
        store.start(variables)
    assert store.find(own) == run_id


def test_a_typed_run_id_is_not_looked_for_elsewhere():
    assert override_of(BATCH, run_id="typed").ssh_runs is None


@pytest.mark.parametrize(
    ("through_ssh", "run_ids"), [(SSH, [MASTER, OTHER_PORT]), (ADOPTED, ["slurm-7", "slurm-7@29501"])]
)
def test_two_trainings_of_one_allocation_stay_apart(store, through_ssh, run_ids):
    store.start(through_ssh)
    assert store.find(BATCH, OTHER_PORT) == "slurm-lab-7"

    store.start(through_ssh, OTHER_PORT)
    assert [store.find(BATCH), store.find(BATCH, OTHER_PORT)] == run_ids


@pytest.mark.parametrize(("through_ssh", "run_id"), [(SSH, MASTER), (ADOPTED, "slurm-7")])
@pytest.mark.parametrize("lost", [0, 1])
@pytest.mark.parametrize("seconds_later", [0, 60])
def test_a_replacement_finds_the_run_of_its_job(store, through_ssh, run_id, lost, seconds_later):
    variables = [through_ssh, BATCH]
    nodes = [store.start(each) for each in variables]
    nodes[lost].over = True
    store.runs[run_id].advance(seconds_later)
    assert store.find(variables[lost]) == run_id


@pytest.mark.parametrize("seconds_later", [0, 60])
def test_the_next_slurm_job_takes_the_run_of_a_killed_one_only_if_it_uses_ssh_too(store, seconds_later):
    for node in [store.start(SSH), store.start(BATCH)]:
        node.over = True
    store.runs[MASTER].advance(seconds_later)
    assert store.find(NEXT_JOB) == "slurm-lab-8"

    store.start(SSH)
    store.runs[MASTER].advance(20)  # the records of the killed job expire
    assert store.find(NEXT_JOB) == MASTER


def test_a_job_of_another_cluster_with_the_same_master_name_is_left_alone(store):
    store.start(SSH)
    store.address_of_master = "10.9.9.9"
    assert store.find(BATCH) == "slurm-lab-7"


@pytest.mark.parametrize(
    ("through_ssh", "endpoint", "own_address"),
    [
        (SSH, "10.0.0.1:29500", "10.0.0.1"),
        (SSH, MASTER, "127.0.1.1"),
        (ADOPTED, MASTER, "127.0.1.1"),
        (ADOPTED, "localhost:29500", "127.0.0.1"),
    ],
)
def test_a_round_forms_although_node_0_sees_the_master_differently(store, through_ssh, endpoint, own_address):
    other = store.start(through_ssh)
    store.address_of_master = own_address
    store.start(BATCH, endpoint)
    assert other.cluster.register.world == 2
