"""A whole cluster of one node: control plane, scheduler, kubelet, containerd and an image registry.

It uses fixed addresses and folders, so it runs only in the namespaces that scripts/cluster.sh makes.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from rdzv_etcd import EtcdServer
from rdzv_testing.conformance import eventually

from plugins.rdzv_k8s.tests.cluster import EXAMPLES, ApiServer, running
from tests.conda import conda_program

CACHE = EXAMPLES.parents[1] / "build" / "cluster"
REGISTRY = "127.0.0.1:5000"
SERVICE = "10.96.0.1"
"""Where pods look for the API server. There is no kube-proxy, so it listens there itself."""

DOCKER = f"""#!/bin/sh -e
[ "$1 $2 $3" = "build --push -t" ]
shift 2
buildah build --isolation=chroot --pull-never --volume={CACHE}/wheels:/wheels:ro "$@"
buildah push --disable-compression --tls-verify=false "$2"
"""
PYTHON_IMAGE = """
FROM scratch
ADD debian.tar /
COPY python /opt/python
ENV PATH=/usr/local/bin:/usr/bin:/bin PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels
RUN /opt/python/bin/python3 -m venv /usr/local
CMD ["sleep", "infinity"]
"""
CONTAINERD = """
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{registry}/python"
restrict_oom_score_adj = true
cni = {{bin_dir = "/usr/lib/cni", conf_dir = "{home}/cni"}}
"""
ADDRESSES = {"type": "host-local", "subnet": "10.244.0.0/24", "routes": [{"dst": f"{SERVICE}/32"}]}
NETWORK = {"cniVersion": "1.0.0", "name": "pods", "type": "bridge", "isGateway": True, "ipam": ADDRESSES}
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}},
    "authorization": {"mode": "AlwaysAllow"},
    "oomScoreAdj": 0,
    "failSwapOn": False,
    "makeIPTablesUtilChains": False,
    "resolvConf": "/dev/null",
    # By default, a kubelet takes no pod and deletes images if a disk is 85 % full, however large it is.
    "evictionHard": {"nodefs.available": "1Gi", "imagefs.available": "1Gi"},
    "imageGCHighThresholdPercent": 100,
}


class ServiceApiServer(ApiServer):
    certificate = ApiServer.authority.issue_cert("127.0.0.1", SERVICE)

    def program_arguments(self, folder: Path) -> list[str]:
        return [
            *super().program_arguments(folder),
            "--bind-address=0.0.0.0",
            "--kubelet-preferred-address-types=InternalIP",
        ]


class RealKubelet:
    """A kubelet that can be killed and started again. Its containers keep running meanwhile."""

    def __init__(self, server: ApiServer, settings: Path) -> None:
        self._home = server.home
        self._command = [conda_program("kubernetes", "kubelet"), server.kubeconfig(), f"--config={settings}"]
        self._command += ["--hostname-override=machine", f"--node-ip={SERVICE}"]
        self._process = ExitStack()

    def start(self) -> None:
        self._process.enter_context(running(self._home, *self._command))

    def kill(self) -> None:
        self._process.close()


class Cluster(NamedTuple):
    api_server: ApiServer
    kubelet: RealKubelet


@contextmanager
def whole_cluster(home: Path) -> Iterator[Cluster]:
    """Start it. In the API server's ``shell``, buildah stands in for `docker`, and Debian for Python's image."""
    assert (os.getppid(), os.listdir("/var/lib")) == (1, []), "Run these tests with `make test-cluster`."

    def write(name: str, content: object) -> Path:
        (home / name).parent.mkdir(exist_ok=True)
        (home / name).write_text(content if isinstance(content, str) else json.dumps(content))
        return home / name

    def start(name: str, *arguments: object) -> None:
        program = conda_program("kubernetes", name) if name.startswith("kube") else shutil.which(name)
        stack.enter_context(running(home, program, *arguments))

    subprocess.run(["ip", "address", "add", SERVICE, "dev", "lo"], check=True)
    write("cni/pods.conf", NETWORK)
    write("bin/docker", DOCKER).chmod(0o755)
    registry = {"version": "0.1", "storage": {"filesystem": {}}, "http": {"addr": REGISTRY}}
    with EtcdServer(durable=False) as etcd, ServiceApiServer(etcd, home, port=443) as server, ExitStack() as stack:
        start("docker-registry", "serve", write("registry.json", registry))
        start("containerd", "--config", write("containerd.toml", CONTAINERD.format(registry=REGISTRY, home=home)))
        alone = server.kubeconfig(), "--leader-elect=false", "--secure-port=0"
        start(
            "kube-controller-manager", *alone, f"--root-ca-file={home}/ca.crt", f"--flex-volume-plugin-dir={home}/flex"
        )
        start("kube-scheduler", *alone)
        server.shell(f"docker build --push -t {REGISTRY}/python -f {write('Dockerfile', PYTHON_IMAGE)} {CACHE}")
        server.shell(f"buildah tag {REGISTRY}/python docker.io/library/$(sed -n 's/^FROM //p' Dockerfile)")

        kubelet = RealKubelet(server, write("kubelet.json", {**KUBELET, "volumePluginDir": f"{home}/flex"}))
        kubelet.start()
        stack.callback(kubelet.kill)
        eventually("the node is ready", lambda: " Ready" in server.shell("kubectl get nodes"), every=1)
        yield Cluster(server, kubelet)
