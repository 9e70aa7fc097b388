"""The README of examples/kubernetes, word for word, and what else needs a kubelet. Only `make test-cluster` runs it."""

from __future__ import annotations

import re
import secrets

import psutil
import pytest
from rdzv_testing.conformance import eventually

from plugins.rdzv_k8s.tests.cluster import readme_commands
from plugins.rdzv_k8s.tests.node import REGISTRY, whole_cluster

pytestmark = pytest.mark.timeout(900)


class ReadmeJob:
    """The job of the README, in a new and empty namespace."""

    def __init__(self, cluster):
        self.shell, self.namespace = cluster.shell, f"test-{secrets.token_hex(4)}"
        _, self.apply, self.delete_pod, self.logs, self.delete = readme_commands(REGISTRY, self.namespace)
        self.kubectl(f"create namespace {self.namespace}")
        self.kubectl(f"label namespace {self.namespace} pod-security.kubernetes.io/enforce=restricted")

    def kubectl(self, words):
        return self.shell(f"kubectl -n {self.namespace} {words}")

    def start(self):
        self.shell(self.apply)
        return self.three_ready_pods()

    def three_ready_pods(self, without=()):
        def ready():
            return sorted({*re.findall(r"(\S+) +1/1 +Running", self.kubectl("get pods"))} - {*without})

        return eventually("three pods train", ready, until=lambda pods: len(pods) == 3, every=1, within=300)

    def exit_status(self, pod):
        self.kubectl(f"wait pod/{pod} --for=jsonpath={{.status.phase}}=Failed --timeout=300s")
        return int(self.kubectl(f"get pod/{pod} -o jsonpath={{..state.terminated.exitCode}}"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with whole_cluster(tmp_path_factory.mktemp("cluster")) as server:
        build, *_ = readme_commands(REGISTRY, "")
        server.shell(build)
        yield server


@pytest.fixture
def job(cluster):
    job = ReadmeJob(cluster)
    yield job
    print(job.kubectl("logs -l app=train --prefix --tail=-1 --ignore-errors | grep -v loss || true"))
    job.shell(job.delete)
    left = "get pods,leases,jobs,poddisruptionbudgets,networkpolicies -o name"
    eventually("nothing is left", lambda: job.kubectl(left), until=lambda names: not names, every=1, within=120)


def test_four_commands_lead_to_a_job_that_survives_a_lost_pod(cluster, job):
    job.start()
    job.shell(job.delete_pod)
    with cluster.start_shell(job.logs) as logs:
        try:
            for workers in (3, 2, 3):
                assert any(f"on {workers} workers" in line for line in logs.stdout)
        finally:
            logs.kill()


def test_a_drained_pod_is_replaced(job):
    stays, _, drained = job.start()
    job.kubectl(f"exec {stays} -- rdzv drain train {drained} --backend k8s --notice 20s --yes")
    assert job.exit_status(drained) == 69
    assert stays in job.three_ready_pods(without=[drained])


def test_pods_on_a_tainted_node_end_and_return_without_the_taint(job):
    job.shell(f"sed s/training/{job.namespace}/ notices.yaml | kubectl -n {job.namespace} apply -f -")
    pods, taint = job.start(), "taint node machine aws-node-termination-handler/spot-itn:NoSchedule"
    job.kubectl(taint)
    try:
        assert [job.exit_status(pod) for pod in pods] == [69] * 3
    finally:
        job.kubectl(f"{taint}-")
    job.three_ready_pods(without=pods)


def test_the_job_trains_again_after_all_launchers_were_killed(job):
    pods = job.start()
    launchers = [each for each in psutil.process_iter(["cmdline"]) if "--rdzv-id=train" in (each.info["cmdline"] or ())]
    for stop in (psutil.Process.suspend, psutil.Process.kill):  # none may report the death of another
        for launcher in launchers:
            stop(launcher)
    assert [job.exit_status(pod) for pod in pods] == [137] * 3
    job.three_ready_pods(without=pods)


def test_the_disruption_budget_keeps_the_minimum(job):
    job.start()
    job.kubectl("wait pdb/train --for=jsonpath={.status.disruptionsAllowed}=1 --timeout=120s")
    try:
        assert "would violate the pod's disruption budget" in job.kubectl("drain machine --timeout=20s || true")
        job.kubectl("wait pdb/train --for=jsonpath={.status.currentHealthy}=2 --timeout=120s")
    finally:
        job.kubectl("uncordon machine")


def test_a_finished_job_keeps_only_register_and_history(job):
    job.shell(job.apply.replace("job.yaml |", r"job.yaml | sed -E 's/( +- )train.py/&\n\1--steps=20/' |"))
    job.kubectl("wait job/train --for=condition=complete --timeout=300s")
    assert job.kubectl("get leases -o jsonpath={..labels.rdzv-kind}") == "run history"
