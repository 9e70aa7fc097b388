"""The scripts of examples/slurm, under a real Slurm. test_slurm_signals.py preempts and cancels them."""

from __future__ import annotations

import json

import pytest
from rdzv_testing.conformance import eventually

from rdzv_engine.runtime.slurm import numbers_all_nodes
from tests.docs.examples.scene import ENDINGS
from tests.docs.examples.slurm_cluster import EXAMPLES, HAS_FREEZER, MARKS, WORKERS, each_script, slurm_cluster, until

mark = pytest.mark
pytestmark = MARKS


@pytest.fixture
def gpus():
    return "", ""


@pytest.fixture
def cluster(tmp_path_factory, gpus):
    tracking = "cgroup" if HAS_FREEZER else "linuxproc"
    with slurm_cluster(tmp_path_factory.mktemp("slurm"), tracking=tracking, gpus=gpus) as cluster:
        yield cluster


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
    log = cluster.log()
    assert "hang_timeout=300 s" in log
    assert "stall_timeout=3600 s" in log
    assert ("drain_bad_nodes=" in log) == (script in ("elastic", "spares", "array"))


def test_an_empty_value_turns_the_hang_timeout_off(cluster):
    cluster.environment["RDZV_HANG_TIMEOUT"] = ""
    cluster.start("fixed")
    log = cluster.log()
    assert ("hang_timeout=" in log, "stall_timeout=" in log) == (False, True)


def test_the_example_of_the_readme_trains(cluster):
    cluster.submit("fixed", program=(EXAMPLES / "recipes/ddp.py",))
    assert cluster.await_end() == {"COMPLETED 0:0"}
    log = cluster.log()
    assert "world size 2, steps done: 0" in log
    assert "step 60: loss" in log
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


def test_a_spare_replaces_a_node_that_is_drained_by_hand_and_the_job_completes(cluster):
    cluster.start("spares")
    shown = json.loads(cluster.rdzv("show", "--json"))

    cluster.rdzv("drain", next(node["node_id"] for node in shown["nodes"] if node["rank"] == 0), "--yes")

    cluster.trains_on(2)
    cluster.finishes()
    assert "Exiting with status 69" in cluster.log()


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


@mark.parametrize("script", ["spares", "elastic"])
def test_a_script_that_needs_rdzv_refuses_to_start_without_it(cluster, script):
    cluster.submit(script, "--export=ALL,PATH=/usr/bin:/bin")
    assert cluster.await_end() == {"FAILED 1:0"}
    assert "rdzv-core[folder]" in cluster.log()
    assert "torchrun: not found" not in cluster.log()


def test_requeue_allows_two_of_its_three_minutes_for_the_save(cluster):
    cluster.start("requeue")
    assert "leave_notice=120 s" in cluster.log()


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
