"""A real control plane on loopback: etcd, the API server, and the controller manager. It has no kubelet.

Every program gets its address and credentials from here, and none from this machine's environment.
"""

from __future__ import annotations

import json
import re
import secrets
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import trustme
import yaml
from rdzv_etcd import EtcdServer
from rdzv_k8s.api import Api
from rdzv_k8s.backend import K8sRendezvousBackend
from rdzv_k8s.pod import identify
from rdzv_k8s.target import find_target
from rdzv_testing.conformance import eventually
from rdzv_testing.proxy import FaultProxy

from rdzv_core.kit.servers import ProgramServer, spawn
from tests.conda import conda_program

EXAMPLES = Path(__file__).parents[3] / "examples" / "kubernetes"
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"


def manifest(name: str) -> list[Any]:
    return list(yaml.safe_load_all((EXAMPLES / name).read_text()))


def job_of(name: str, number: int = 0) -> Any:
    """The Job of a manifest. This does the work of the controllers of JobSet and Kubeflow Trainer."""
    first, *others = manifest(name)
    if first["kind"] == "Job":
        return first
    owner, jobset = (first, first) if first["kind"] == "JobSet" else (others[0], first["spec"]["template"])
    (replicated,) = jobset["spec"]["replicatedJobs"]
    spec, name = replicated["template"]["spec"], owner["metadata"]["name"]
    facts = {"jobset-name": name, "job-global-index": str(number)}
    spec["template"]["metadata"]["labels"] |= {f"jobset.sigs.k8s.io/{key}": value for key, value in facts.items()}
    if owner["kind"] == "TrainJob":
        assert owner["spec"]["runtimeRef"] == {"name": first["metadata"]["name"], "kind": first["kind"]}
        nodes = owner["spec"]["trainer"]["numNodes"]
        spec |= {"completionMode": "Indexed", "completions": nodes, "parallelism": nodes}
        told = {"PET_NNODES": str(nodes), "PET_MASTER_ADDR": "127.0.0.1", "PET_MASTER_PORT": "1"}
        spec["template"]["spec"]["containers"][0]["env"] += [{"name": key, "value": text} for key, text in told.items()]
    return {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": f"{name}-node-{number}"}, "spec": spec}


def readme_commands(registry: str, namespace: str) -> list[str]:
    """The commands of the examples' README, with the replacements that it asks for."""
    found = re.findall(r"(?:^\$ |`(?=kubectl))([^`\n]+)", (EXAMPLES / "README.md").read_text(), flags=re.MULTILINE)
    return [command.replace("REGISTRY", registry).replace("training", namespace) for command in found]


class ApiServer(ProgramServer):
    kind = "k8s"
    start_timeout = 110.0
    stop_timeout = 0.0
    _POLL = 0.2
    token = secrets.token_hex()
    authority = trustme.CA()
    certificate = authority.issue_cert("127.0.0.1")

    def __init__(self, etcd: EtcdServer, home: Path, port: int = 0) -> None:
        super().__init__(binary=Path(conda_program("kubernetes", "kube-apiserver")), port=port)
        self.etcd, self.home = etcd, home
        self.trust = ssl.create_default_context(cadata=self.authority.cert_pem.bytes().decode())
        self.authority.cert_pem.write_to_path(home / "ca.crt")
        self.certificate.private_key_and_cert_chain_pem.write_to_path(home / "server.pem")
        (home / "tokens.csv").write_text(f"{self.token},admin,admin,system:masters\n")

    @property
    def endpoint(self) -> str:
        return f"127.0.0.1:{self.port}"

    def program_environment(self) -> dict[str, str]:
        return {"HOME": str(self.home)}

    def program_arguments(self, folder: Path) -> list[str]:
        keys = ("tls-cert", "tls-private-key", "service-account-key", "service-account-signing-key")
        return [
            *(f"--{key}-file={self.home / 'server.pem'}" for key in keys),
            f"--etcd-servers=http://127.0.0.1:{self.etcd.port}",
            f"--secure-port={self.port}",
            f"--token-auth-file={self.home / 'tokens.csv'}",
            f"--client-ca-file={self.home / 'ca.crt'}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--authorization-mode=RBAC",
            "--enable-admission-plugins=OwnerReferencesPermissionEnforcement",
            "--service-account-issuer=https://127.0.0.1",
            "--service-cluster-ip-range=10.96.0.0/16",
        ]

    def is_program_ready(self, said: str) -> bool:
        with suppress(OSError):
            return self._request("GET", "/readyz")[0] == 200
        return False

    def _request(self, method: str, path: str, body: Any = None) -> tuple[int, bytes]:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        with closing(HTTPSConnection(self.host, self.port, context=self.trust, timeout=60)) as connection:
            headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
            connection.request(method, path, body and json.dumps(body), headers)
            answer = connection.getresponse()
            return answer.status, answer.read()

    def ask(self, method: str, path: str, body: Any = None) -> Any:
        """A request of the administrator. None if a GET finds nothing."""
        status, text = self._request(method, path, body)
        assert status < 300 or (method, status) == ("GET", 404), text
        return json.loads(text) if status < 300 else None

    def kubeconfig(self) -> str:
        cluster = {"server": f"https://{self.endpoint}", "certificate-authority": str(self.home / "ca.crt")}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        path = self.home / "kubeconfig"
        if not path.exists():
            path.write_text(json.dumps(config))
        return f"--kubeconfig={path}"

    def start_shell(self, command: str) -> subprocess.Popen[str]:
        """Start a command as the administrator types it in the folder of the examples."""
        environment = {
            "HOME": str(self.home),
            "KUBECONFIG": self.kubeconfig().partition("=")[2],
            "PATH": f"{self.home}/bin:{conda_program('kubernetes', '')}:{SYSTEM_PATH}",
        }
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        return subprocess.Popen(["bash", "-o", "pipefail", "-c", command], cwd=EXAMPLES, env=environment, **output)

    def shell(self, command: str) -> str:
        process = self.start_shell(command)
        output, _ = process.communicate()
        assert process.returncode == 0, output
        return output

    def proxy(self) -> FaultProxy:
        serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.certificate.configure_cert(serving)
        return FaultProxy(self.host, self.port, tls=(serving, self.trust))


@contextmanager
def running(home: Path, program: str, *arguments: Any) -> Iterator[None]:
    with (
        (home / f"{Path(program).name}.log").open("wb") as log,
        spawn([program, *arguments], directory=home, output=log, environment={"PATH": SYSTEM_PATH}) as process,
    ):
        try:
            yield
        finally:
            process.kill()


@contextmanager
def control_plane(home: Path) -> Iterator[ApiServer]:
    options = "--controllers=garbagecollector,job", "--leader-elect=false", "--secure-port=0"
    with (
        EtcdServer(durable=False) as etcd,
        ApiServer(etcd, home) as server,
        running(home, conda_program("kubernetes", "kube-controller-manager"), server.kubeconfig(), *options),
    ):
        yield server


class Namespace:
    """A new namespace with the Role of the examples, or with other ``verbs``."""

    def __init__(self, server: ApiServer, verbs: list[str] | None = None) -> None:
        self.server, self.ask, self.name = server, server.ask, f"test-{secrets.token_hex(4)}"
        self.leases = f"/apis/coordination.k8s.io/v1/namespaces/{self.name}/leases"
        self.pods = f"/api/v1/namespaces/{self.name}/pods"
        self.ask("POST", "/api/v1/namespaces", {"metadata": {"name": self.name}})
        account, role, binding = manifest("role.yaml")
        if verbs:
            role["rules"][0]["verbs"] = verbs
        for each in (account, role, binding, {**account, "metadata": {"name": "default"}}):
            self.create(each)
        self.await_right("leases", "coordination.k8s.io")

    def await_right(self, resource: str, group: str = "") -> None:
        right = {"namespace": self.name, "verb": "list", "group": group, "resource": resource}
        review = {"spec": {"user": f"system:serviceaccount:{self.name}:rdzv", "resourceAttributes": right}}
        path = "/apis/authorization.k8s.io/v1/subjectaccessreviews"
        eventually("the Role counts", lambda: self.ask("POST", path, review)["status"]["allowed"])

    def create(self, body: Any) -> Any:
        api = "/api/v1" if body["apiVersion"] == "v1" else f"/apis/{body['apiVersion']}"
        return self.ask("POST", f"{api}/namespaces/{self.name}/{body['kind'].lower()}s?fieldValidation=Strict", body)

    def kubectl(self, *arguments: str, given: str = "") -> str:
        command = [conda_program("kubernetes", "kubectl"), self.server.kubeconfig(), "-n", self.name, *arguments]
        environment = {"HOME": str(self.server.home)}
        ended = subprocess.run(command, cwd=EXAMPLES, env=environment, input=given, capture_output=True, text=True)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout

    def pod(self, name: str, **spec: Any) -> Path:
        """Create a pod, and return the folder of its service account."""
        spec = {"serviceAccountName": "rdzv", "containers": [{"name": "train", "image": "none"}], **spec}
        self.ask("POST", self.pods, {"metadata": {"name": name}, "spec": spec})
        return self.account(name)

    def account(self, pod: str | None = None, name: str = "rdzv") -> Path:
        """Write the files that a kubelet gives to a pod."""
        spec = {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": pod}} if pod else {}
        answer = self.ask("POST", f"/api/v1/namespaces/{self.name}/serviceaccounts/{name}/token", {"spec": spec})
        folder = self.server.home / secrets.token_hex(6)
        folder.mkdir()
        (folder / "token").write_text(answer["status"]["token"])
        (folder / "namespace").write_text(self.name)
        (folder / "ca.crt").symlink_to(self.server.home / "ca.crt")
        return folder

    def backend(self, run_id: str, account: Path, endpoint: str = "", **environ: str) -> K8sRendezvousBackend:
        target = find_target(endpoint or self.server.endpoint, str(account), {})
        return K8sRendezvousBackend(Api(target, 20.0), run_id, identify(target, environ))

    def lease_names(self) -> list[str]:
        return [lease["metadata"]["name"] for lease in self.ask("GET", self.leases)["items"]]
