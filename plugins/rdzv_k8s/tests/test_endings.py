"""Each manifest with each ending: the real Job controller must say what happened."""

from __future__ import annotations

import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest
from rdzv_redis import RedisServer
from rdzv_testing.conformance import eventually

from plugins.rdzv_k8s.tests.cluster import job_of, manifest
from plugins.rdzv_k8s.tests.kubelet import PATIENT
from tests.docs.examples.scene import ENDINGS, PROGRAM, Scene

pytestmark = pytest.mark.needs_torch

RECIPES = ("job.yaml", "jobset.yaml", "kubeflow.yaml", "redis.yaml")


def each_recipe(*values, in_ci=False):
    return [
        pytest.param(name, *values, marks=() if in_ci and name == "job.yaml" else pytest.mark.exhaustive)
        for name in RECIPES
    ]


class RecipeJob:
    def __init__(self, kubelet, recipe, store):
        self.kubelet, self.namespace, self.store, self.scene = kubelet, kubelet.namespace, store, Scene(kubelet.folder)
        self.variables = PATIENT | self.scene.environment | {"RDZV_LAST_CALL_TIMEOUT": "2"}
        self.name = self.namespace.create(job_of(recipe))["metadata"]["name"]
        self.run = self.name.removesuffix("-node-0")
        kubelet.program = PROGRAM

    def status(self):
        return self.namespace.ask("GET", f"/apis/batch/v1/namespaces/{self.namespace.name}/jobs/{self.name}")["status"]

    def until(self, what, condition):
        return eventually(what, lambda: self.kubelet.sync(**self.variables) or condition(), every=0.5, within=200)

    def trains(self):
        self.until("three pods train", lambda: self.scene.trains_on(3))
        self.scene.forget()
        return [pod for pod in self.kubelet.containers.values() if pod.process.poll() is None]

    def rdzv(self, verb, *arguments):
        command = [Path(sys.executable).with_name("rdzv"), verb, self.run, *arguments, "--yes"]
        subprocess.run(command, env=self.store, check=True)

    def ends_with(self, status):
        def condition(*kinds):
            return next((each for each in self.status().get("conditions", ()) if each["type"] in kinds), None)

        pods = len(self.kubelet.containers)
        self.until("the Job is decided", lambda: condition("SuccessCriteriaMet", "FailureTarget"))
        assert self.scene.count("model written") == (status == 0)
        end = self.until("the Job ends", lambda: condition("Complete", "Failed"))
        assert end["type"] == ("Failed" if status else "Complete")
        assert len(self.kubelet.containers) == pods, "no pod starts after the end"
        if status:
            assert f"exit code {status} " in end["message"]
            (rule,) = manifest("jobset.yaml")[0]["spec"]["failurePolicy"]["rules"]
            assert (rule["action"], rule["onJobFailureReasons"]) == ("FailJobSet", [end["reason"]])


@pytest.fixture
def job(recipe, server, namespace, kubelet):
    store = {"RDZV_ENDPOINT": f"k8s://{server.endpoint}", "RDZV_SERVICE_ACCOUNT": str(namespace.account())}
    with ExitStack() as stack:
        if recipe == "redis.yaml":
            namespace.kubectl("create", "secret", "generic", "redis", "--from-literal=password=sesame")
            namespace.kubectl("create", "secret", "generic", "bucket", "--from-literal=UNUSED=by this program")
            redis = stack.enter_context(RedisServer(password="sesame"))
            address = kubelet.services["redis:6379"] = f"{redis.host}:{redis.port}"
            store = {"RDZV_ENDPOINT": f"redis://{address}", "RDZV_REDIS_PASSWORD": "sesame"}
        yield RecipeJob(kubelet, recipe, store)
    for pod in kubelet.containers.values():
        print(pod.name, pod.process.poll(), pod.log, sep="\n")


@pytest.mark.parametrize(
    ("recipe", "ending"), [each for ending in ENDINGS for each in each_recipe(ending, in_ci=ending == "failed save")]
)
def test_the_job_ends_as_its_workers_do(job, ending):
    job.trains()
    job.scene.end(ending)
    job.ends_with(ENDINGS[ending])


@pytest.mark.before_release
@pytest.mark.parametrize("recipe", [each for each in each_recipe(in_ci=True) if each.values != ("kubeflow.yaml",)])
def test_a_pod_whose_launcher_has_an_accident_is_replaced_and_the_job_succeeds(job, kubelet):
    # The third pod comes to a running job, so the test need not wait for the end of the job's first minute.
    # That needs a range in --nnodes, which kubeflow.yaml lacks.
    kubelet.pending = {"2"}
    job.until("two pods train", lambda: job.scene.trains_on(2))

    logs = kubelet.folder / "logs of the third pod"
    job.variables["PET_LOG_DIR"] = str(logs)
    kubelet.pending = set()
    *healthy, sick = job.trains()
    del job.variables["PET_LOG_DIR"]  # its replacement has a healthy disk

    # The launcher can create no folder for the logs of its next workers, as on a full disk. Then a worker dies.
    logs.rename(kubelet.folder / "old logs")
    logs.touch()
    for child in psutil.Process(healthy[0].process.pid).children():
        child.kill()
    assert sick.process.wait(120) == 75
    assert "NotADirectoryError" in sick.log

    job.until("a new pod starts", lambda: len(kubelet.containers) == 4)
    *survivors, _ = job.trains()
    assert survivors == healthy

    job.scene.end("finish")
    job.ends_with(0)


@pytest.mark.parametrize("recipe", each_recipe(in_ci=True))
def test_a_mistake_on_every_pod_fails_the_job_and_no_pod_is_replaced(job, kubelet):
    # With --no-python, each launcher fails after the first round has formed, because train.py is not executable.
    job.variables |= PATIENT | {"PET_RUN_PATH": "0", "PET_NO_PYTHON": "1"}
    job.until("three pods start", lambda: len(kubelet.containers) == 3)

    job.ends_with(1)
    assert any("PermissionError" in pod.log for pod in kubelet.containers.values())


@pytest.mark.parametrize("recipe", each_recipe())
def test_pods_that_are_lost_after_their_work_are_not_replaced_after_the_end(job):
    pods = job.trains()
    job.scene.end("long save")
    (saves,) = [pod for pod in pods if "has node rank 0." in pod.log]
    for pod in {*pods} - {saves}:
        pod.says("has finished, and waits")
        pod.process.send_signal(signal.SIGKILL)
    assert saves.process.wait(120) == 0
    job.ends_with(0)


@pytest.mark.before_release
@pytest.mark.parametrize("recipe", each_recipe(in_ci=True))
def test_a_run_that_is_closed_by_hand_stays_ended(job):
    job.trains()
    job.rdzv("close")
    job.ends_with(71)


@pytest.mark.parametrize("recipe", each_recipe())
def test_preempted_pods_save_and_are_replaced_without_counting_as_failed(job, namespace):
    for pod in job.trains():
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
        namespace.ask("POST", f"{namespace.pods}/{pod.name}/eviction", eviction)
    job.until("all have saved", lambda: job.scene.count("saved") == 3)
    job.trains()
    assert not job.status().get("failed")
    job.scene.end("finish")
    job.ends_with(0)


@pytest.mark.parametrize("recipe", each_recipe())
def test_a_job_that_is_drained_below_its_minimum_waits_for_new_pods(job):
    waits, *drained = job.trains()
    for pod in drained:
        job.rdzv("drain", pod.says(r"joins run .* as (\w+)")[1])
        assert pod.process.wait(120) == 69
    eventually("it is not ready", lambda: not waits.is_ready(), every=0.2)
    job.kubelet.delete(waits)  # must not end the Job
    job.trains()
    job.scene.end("finish")
    job.ends_with(0)
