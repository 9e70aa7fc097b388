"""Runs the pods of a namespace as processes, with the command and the environment that the API server has for them."""

from __future__ import annotations

import base64
import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
from rdzv_testing.conformance import eventually

from plugins.rdzv_k8s.tests.cluster import EXAMPLES, Namespace
from tests.jobs.fork_server import ForkServer

PATIENT = {"RDZV_KEEP_ALIVE_MAX_ATTEMPT": "100", "RDZV_LAST_CALL_TIMEOUT": "300", "RDZV_SCALE_UP_DELAY": "0"}
"""No test waits for a TTL or a last call, so none can pass by them."""

AS_NEW_PROCESS = """
import runpy, signal, tempfile
signal.signal(signal.SIGTERM, signal.SIG_DFL)
tempfile.tempdir = None
runpy.run_path({script!r}, run_name="__main__")
"""
"""Runs a program in a fork, without what that has inherited from its launcher."""


def mounted(text: str, container: Any, folder: Path) -> str:
    """The pod's folder stands for its own volume, and the folder above it for the shared volume."""
    places = {"shm": folder, "checkpoints": folder.parent}
    for mount in container["volumeMounts"]:
        if mount["name"] in places and mount["mountPath"] in text:
            return text.replace(mount["mountPath"], str(places[mount["name"]]))
    return text


class Container:
    def __init__(self, pod: Any, process: Any, folder: Path) -> None:
        self.name, self.spec = pod["metadata"]["name"], pod["spec"]["containers"][0]
        self.process, self.folder = process, folder
        self.is_terminated = False

    @property
    def log(self) -> str:
        return (self.folder / "log").read_text() if (self.folder / "log").exists() else ""

    def says(self, pattern: str) -> re.Match[str]:
        try:
            return eventually(f"{self.name} says {pattern}", lambda: re.search(pattern, self.log), within=120)
        except pytest.fail.Exception as failure:
            pytest.fail(f"{failure}\n{self.log}")

    def is_ready(self) -> bool:
        probe = [mounted(word, self.spec, self.folder) for word in self.spec["readinessProbe"]["exec"]["command"]]
        return subprocess.run(probe).returncode == 0

    def terminate(self) -> None:
        if not self.is_terminated:
            self.is_terminated = True
            self.process.send_signal(signal.SIGTERM)

    def signal_all(self, number: int) -> None:
        if self.process.poll() is None:
            with suppress(psutil.NoSuchProcess):
                launcher = psutil.Process(self.process.pid)
                for process in (launcher, *launcher.children(recursive=True)):
                    process.send_signal(number)


class Kubelet:
    """``services`` maps the address of a Service to that of a server on loopback. ``program`` replaces train.py.

    ``sync`` starts no pod whose index is in ``pending``, as if its Node were still pulling the image.
    """

    def __init__(self, namespace: Namespace, forks: ForkServer, folder: Path) -> None:
        self.namespace, self.forks, self.folder = namespace, forks, folder
        self.containers: dict[str, Container] = {}
        self.services: dict[str, str] = {}
        self.bucket_name = "BUCKET"
        self.program: Path | None = None
        self.pending: set[str] = set()

    def start(self, count: int, **variables: str) -> list[Container]:
        """Wait for so many new pods, and start them in the order of their names."""

        def new() -> list[Any]:
            pods = self.namespace.ask("GET", self.namespace.pods)["items"]
            return [pod for pod in pods if pod["metadata"]["name"] not in self.containers]

        return [
            self._run(pod, variables) for pod in eventually("pods", new, every=0.2, until=lambda p: len(p) == count)
        ]

    def sync(self, **variables: str) -> None:
        """Start new pods, stop deleted ones, and report those that have ended."""
        for pod in self.namespace.ask("GET", self.namespace.pods)["items"]:
            name, is_deleted = pod["metadata"]["name"], "deletionTimestamp" in pod["metadata"]
            is_pending = pod["metadata"]["labels"].get("batch.kubernetes.io/job-completion-index") in self.pending
            if name not in self.containers and (is_deleted or is_pending):
                continue
            container = self.containers.get(name) or self._run(pod, variables)
            path, code = f"{self.namespace.pods}/{name}", container.process.poll()
            if code is None:
                if is_deleted:
                    container.terminate()
            elif pod["status"]["phase"] not in ("Failed", "Succeeded"):
                state = {"terminated": {"exitCode": code if code >= 0 else 128 - code}}
                ended = [{"name": container.spec["name"], "state": state}]
                status = {"phase": "Failed" if code else "Succeeded", "containerStatuses": ended}
                self.namespace.ask("PATCH", f"{path}/status", {"status": status})
            elif pod["metadata"].get("deletionGracePeriodSeconds"):
                self.namespace.ask("DELETE", f"{path}?gracePeriodSeconds=0")

    def delete(self, container: Container, *, machine_is_dead: bool = False) -> None:
        """Delete a pod: in the usual way, or as the cluster does when the Node of a stopped machine is deleted."""
        path = f"{self.namespace.pods}/{container.name}"
        if machine_is_dead:
            container.signal_all(signal.SIGSTOP)
            self.namespace.ask("PATCH", f"{path}/status", {"status": {"phase": "Failed"}})
            self.namespace.ask("DELETE", f"{path}?gracePeriodSeconds=0")
        else:
            self.namespace.ask("DELETE", path)
            container.terminate()

    def close(self) -> None:
        for container in self.containers.values():
            container.signal_all(signal.SIGKILL)

    def _run(self, pod: Any, variables: dict[str, str]) -> Container:
        name, spec, namespace = pod["metadata"]["name"], pod["spec"]["containers"][0], self.namespace
        namespace.ask(
            "POST", f"{namespace.pods}/{name}/binding", {"metadata": {"name": name}, "target": {"name": "machine"}}
        )
        folder = self.folder / name
        folder.mkdir()
        environment = {
            "PATH": f"{Path(sys.executable).parent}:{os.defpath}",
            "TMPDIR": str(folder),
            "OMP_NUM_THREADS": "1",
            "RES_OPTIONS": "timeout:1 attempts:1",
            "GLOO_SOCKET_IFNAME": "lo",
            "KUBERNETES_SERVICE_HOST": namespace.server.host,
            "KUBERNETES_SERVICE_PORT": str(namespace.server.port),
            "RDZV_SERVICE_ACCOUNT": str(namespace.account(name, pod["spec"]["serviceAccountName"])),
            "PET_RUN_PATH": "1",  # workers are forks that have imported torch already
            "PET_START_METHOD": "fork",
            **self._read_secrets(spec),
            **{each["name"]: mounted(self._value(each, pod), spec, folder) for each in spec["env"]},
            **variables,
        }
        words = [re.sub(r"\$\((\w+)\)", lambda found: environment[found[1]], word) for word in spec["command"]]
        for service, address in self.services.items():
            words = [word.replace(service, address) for word in words]
        program, *options, script = words
        assert program == "torchrun"
        (folder / script).write_text(AS_NEW_PROCESS.format(script=str(self.program or EXAMPLES / script)))
        arguments = [] if self.program else [mounted(word, spec, folder) for word in spec["args"]]
        arguments = [word.replace("BUCKET", self.bucket_name) for word in arguments]
        process = self.forks.start([*options, str(folder / script), *arguments], environment, folder / "log")
        self.containers[name] = Container(pod, process, folder)
        return self.containers[name]

    def _value(self, variable: Any, pod: Any) -> str:
        match variable:
            case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                part, key = re.fullmatch(r"metadata\.(\w+)\['(.+)'\]", path).groups()
                return pod["metadata"][part][key]
            case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                return self._read_secret(name)[key]
        return variable["value"]

    def _read_secrets(self, container: Any) -> dict[str, str]:
        secrets = [self._read_secret(source["secretRef"]["name"]) for source in container.get("envFrom", [])]
        return {key: value for secret in secrets for key, value in secret.items()}

    def _read_secret(self, name: str) -> dict[str, str]:
        secret = self.namespace.ask("GET", f"/api/v1/namespaces/{self.namespace.name}/secrets/{name}")
        return {key: base64.b64decode(value).decode() for key, value in secret["data"].items()}
