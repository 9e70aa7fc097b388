"""The manifests of examples/kubernetes: the real Job controller makes their pods, which run as processes."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from rdzv_redis import RedisServer
from rdzv_testing.conformance import eventually

from plugins.rdzv_k8s.tests.cluster import job_of, manifest, readme_commands
from plugins.rdzv_k8s.tests.kubelet import PATIENT
from tests.s3 import Minio, client_variables

pytestmark = pytest.mark.needs_torch


def test_a_job_survives_a_deleted_pod_and_leaves_nothing(namespace, kubelet):
    _build, apply, delete_pod, _logs, delete_job = readme_commands("registry.invalid", namespace.name)
    namespace.server.shell(apply)
    first, second, _ = pods = kubelet.start(3, **PATIENT)
    for index, pod in enumerate(pods):
        pod.says(f"rank {index} of 3 starts after step 0")
    first.says("step 10 on 3 workers")
    assert first.is_ready()

    assert first.name in namespace.server.shell(f"{delete_pod} --wait=false")
    first.process.send_signal(signal.SIGTERM)
    saved = second.says(r"rank 0 of 2 starts after step (\d+)")[1]
    assert f"step {saved} on 3 workers" in first.log
    assert first.process.wait(60) == 143
    assert not first.is_ready()
    kubelet.sync(**PATIENT)
    (replacement,) = kubelet.start(1, **PATIENT)
    replacement.says(r"rank 0 of 3 starts after step [1-9]")

    assert namespace.lease_names()
    namespace.server.shell(delete_job)
    kubelet.close()
    namespace.ask("DELETE", f"{namespace.pods}?gracePeriodSeconds=0")
    eventually("no Lease is left", lambda: not namespace.lease_names(), every=0.2)


@pytest.mark.before_release
def test_a_jobset_survives_the_death_of_the_leaders_machine(namespace, kubelet):
    _, *others = manifest("jobset.yaml")
    namespace.kubectl("apply", "-f", "-", given=yaml.dump_all([job_of("jobset.yaml"), *others]))
    pods = kubelet.start(3, **PATIENT, RDZV_PEER_CONNECTIONS="false")
    pods[0].says("step 10 on 3 workers")
    (run,) = namespace.ask("GET", f"{namespace.leases}?labelSelector=rdzv-kind%3Drun")["items"]
    assert run["metadata"]["annotations"]["run"] == "train-set"
    (leader,) = [pod for pod in pods if run["spec"]["holderIdentity"].startswith(pod.name)]
    kubelet.delete(leader, machine_is_dead=True)
    for pod in {*pods} - {leader}:
        pod.says("on 2 workers")


@pytest.mark.before_release
def test_the_pods_of_each_job_of_a_jobset_have_consecutive_ranks(namespace, kubelet):
    for number in range(2):
        job = job_of("jobset.yaml", number)
        job["spec"] |= {"completions": 2, "parallelism": 2}
        job["spec"]["template"]["spec"]["containers"][0]["command"].insert(-1, "--nnodes=4")
        namespace.create(job)
    assert [pod.says(r"rank (\d) of 4 starts")[1] for pod in kubelet.start(4, **PATIENT)] == [*"0123"]


@pytest.mark.before_release
def test_the_runtime_for_kubeflow_trains(namespace, kubelet):
    namespace.create(job_of("kubeflow.yaml"))
    for pod in kubelet.start(3, **PATIENT):
        pod.says("step 10 on 3 workers")


@pytest.mark.before_release
@pytest.mark.needs_conda("minio")
def test_the_job_with_redis_saves_in_a_bucket_and_a_drained_pod_fails(namespace, kubelet):
    with RedisServer(password="sesame") as redis, Minio() as minio:
        (minio.folder / "data/checkpoints").mkdir()  # to MinIO, this is a bucket
        kubelet.bucket_name = "checkpoints"
        variables = [f"--from-literal={name}={value}" for name, value in client_variables(minio.port).items()]
        namespace.kubectl("create", "secret", "generic", "bucket", *variables)
        namespace.kubectl("create", "secret", "generic", "redis", "--from-literal=password=sesame")
        namespace.kubectl("apply", "-f", "redis.yaml")

        kubelet.services["redis:6379"] = f"{redis.host}:{redis.port}"
        for pod in kubelet.start(3, **PATIENT):
            pod.says("step 10 on 3 workers")

        node_id = pod.says(r"joins run .* as (\w+)")[1]
        drain = [Path(sys.executable).with_name("rdzv"), "drain", "train-redis", node_id]
        store = ["--backend=redis", f"--endpoint={redis.host}:{redis.port}"]
        subprocess.run([*drain, *store, "--yes"], env={"RDZV_REDIS_PASSWORD": "sesame"}, check=True)

        assert pod.process.wait(120) == 69
        assert "Saved step 10 to s3://checkpoints/train.d/" in "".join(each.log for each in kubelet.containers.values())
    assert not namespace.lease_names()
