"""The job of examples/kubernetes/README.md, as an operator handles it with kubectl."""

from __future__ import annotations

import json
import re
import secrets
import shlex

import yaml
from rdzv_testing.conformance import eventually

from plugins.rdzv_k8s.tests.cluster import EXAMPLES, manifest, readme_commands
from plugins.rdzv_k8s.tests.node import REGISTRY

PATIENCE = 300
"""Seconds for each wait."""

AFTER_EACH_STEP = """
    if rank == 0:
        print(f"rank 0 has made step {step}", flush=True)
    must_finish = torch.tensor(int(os.path.exists("/dev/shm/finish")))
    dist.all_reduce(must_finish)
    if must_finish:
        break
"""


def replace_once(text, old, new):
    assert text.count(old) == 1, old
    return text.replace(old, new)


def yaml_of_page(page, word):
    """Return the one block of YAML in a page of the docs that contains this word."""
    blocks = re.findall(r"```yaml\n(.*?)```", page.read_text(), flags=re.DOTALL)
    (block,) = [block for block in blocks if word in block]
    return yaml.safe_load(block)


class ReadmeJob:
    """The job in a new and empty namespace. A test may change ``pod`` and ``container`` before it starts the job."""

    def __init__(self, server, folder):
        self._server = server
        self._folder = folder
        self._followers = {}
        self.shell = server.shell

        self.namespace = f"test-{secrets.token_hex(4)}"
        self.kubectl(f"create namespace {self.namespace}")
        self.kubectl(f"label namespace {self.namespace} pod-security.kubernetes.io/enforce=restricted")
        self._provide_volume()
        _, self.apply_command, self.delete_pod_command, self.logs_command, self.delete_command = readme_commands(
            REGISTRY, self.namespace
        )

        self._manifest = manifest("job.yaml")
        self.pod = self._manifest[0]["spec"]["template"]["spec"]
        (self.container,) = self.pod["containers"]

    def kubectl(self, words):
        return self.shell(f"kubectl -n {self.namespace} {words}")

    def create(self, body, *options):
        self.kubectl(f"create {' '.join(options)} -f - <<< {shlex.quote(json.dumps(body))}")

    def replace_argument(self, old, *new):
        command = self.container["command"]
        at = command.index(old)
        command[at : at + 1] = new

    def use_program(self, source):
        """Mount this source in the place of the image's train.py."""
        self.kubectl(f"create configmap program --from-literal=train.py={shlex.quote(source)}")
        self.pod["volumes"].append({"name": "program", "configMap": {"name": "program"}})
        self.container["volumeMounts"].append({"name": "program", "mountPath": "/app"})

    def count_steps(self, save_seconds=0):
        """Let train.py log each step, run until :meth:`finish`, and take so long for a save at a notice."""
        source = (EXAMPLES / "train.py").read_text()
        source = replace_once(source, "default=3000", "default=10**9")
        source = replace_once(source, "# so that you can watch", AFTER_EACH_STEP)
        slow_save = f"def save(folder):\n    time.sleep({save_seconds} if worker.notice() else 0)"
        self.use_program(
            "from rdzv_core import worker\nimport os\n" + replace_once(source, "def save(folder):", slow_save)
        )

    def finish(self, member):
        """End the training of :meth:`count_steps`, and expect that the Job is complete."""
        self.kubectl(f"exec {member} -- touch /dev/shm/finish")
        assert self.await_end()["type"] == "Complete"

    def repeated_steps(self):
        """After :meth:`finish`: return the number of repeated steps."""
        logs = "".join(self.last_log(pod) for pod in self._followers)
        steps = [int(step) for step in re.findall(r"rank 0 has made step (\d+)", logs)]
        assert set(steps) == set(range(1, max(steps) + 1)), "a log is incomplete"
        return len(steps) - max(steps)

    def allow_notices(self):
        self.shell(f"sed s/training/{self.namespace}/ notices.yaml | kubectl -n {self.namespace} apply -f -")

    def _provide_volume(self):
        """Create the volume that a storage class would create for claim.yaml."""
        shared = self._folder / "shared"
        shared.mkdir()
        shared.chmod(0o777)
        spec = {
            "accessModes": ["ReadWriteMany"],
            "capacity": {"storage": "1Gi"},
            "hostPath": {"path": str(shared)},
            "claimRef": {"namespace": self.namespace, "name": "checkpoints"},
        }
        self.create(
            {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": self.namespace}, "spec": spec}
        )

    def add_to_container(self, lines):
        """Merge YAML from the docs into the container. A list gains the items that it lacks."""
        for key, value in lines.items():
            if isinstance(value, list):
                present = self.container.setdefault(key, [])
                present += [item for item in value if item not in present]
            else:
                self.container[key] = value

    def apply(self):
        """Run the README's command, with the test's changes to the manifest."""
        changed = self._folder / "job.yaml"
        changed.write_text(yaml.safe_dump_all(self._manifest))
        self.shell(self.apply_command.replace("job.yaml", str(changed)))

    def start(self):
        """Apply the manifest, and return the pods by their index, once all three train."""
        self.apply()
        return self.three_training_pods()

    def three_ready_pods(self, without=()):
        def ready():
            return sorted({*re.findall(r"(\S+) +1/1 +Running", self.kubectl("get pods"))} - {*without})

        pods = eventually("three pods are ready", ready, until=lambda pods: len(pods) == 3, every=1, within=PATIENCE)
        for pod in pods:
            self._follow(pod)
        return pods

    def three_training_pods(self, without=()):
        """A pod is ready before its workers have imported torch, so also wait for a step."""
        pods = self.three_ready_pods(without)
        for pod in pods:
            self.await_log(pod, "on 3 workers")
        return pods

    def _follow(self, pod):
        """Copy the pod's log to a file, because the log is deleted with the pod."""
        if pod not in self._followers:
            (self._folder / pod).touch()
            command = f"exec kubectl -n {self.namespace} logs -f {pod} >> {self._folder / pod} 2>&1"
            self._followers[pod] = self._server.start_shell(command)

    def log(self, pod):
        return (self._folder / pod).read_text()

    def await_log(self, pod, pattern):
        what = f"{pod} logs {pattern!r}"
        return eventually(what, lambda: re.search(pattern, self.log(pod)), every=0.2, within=PATIENCE)

    def await_role(self, pod, number):
        """Return "spare" or "rank N", once the pod waits or trains in the round with this number."""
        found = self.await_log(pod, rf"(?s)is a spare: round {number} |Round {number} begins.*?(rank \d).*: loss")
        return found[1] or "spare"

    def last_log(self, pod):
        """Wait until the pod's container has ended, and return its whole log."""
        self._followers[pod].wait(PATIENCE)
        return self.log(pod)

    def evict(self, pod):
        self.kubectl(f"wait pdb/train --for=jsonpath={{.status.disruptionsAllowed}}=1 --timeout={PATIENCE}s")
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        self.create(eviction, f"--raw=/api/v1/namespaces/{self.namespace}/pods/{pod}/eviction")

    def exit_status(self, pod):
        self.kubectl(f"wait pod/{pod} --for=jsonpath={{.status.phase}}=Failed --timeout={PATIENCE}s")
        return int(self.kubectl(f"get pod/{pod} -o jsonpath={{..state.terminated.exitCode}}"))

    def status(self):
        return json.loads(self.kubectl("get job/train -o jsonpath={.status}"))

    def await_end(self):
        """Return the condition with which the Job ends."""

        def end():
            conditions = self.status().get("conditions", ())
            return next((each for each in conditions if each["type"] in ("Complete", "Failed")), None)

        return eventually("the Job ends", end, every=1, within=PATIENCE)

    def close(self):
        """Print the logs, and delete the job as the README does."""
        for pod, follower in self._followers.items():
            follower.kill()
            follower.communicate()
            print(f"--- {pod}\n{self.log(pod)}")
        print(self.kubectl("get jobs,pods"))

        self.shell(self.delete_command)
        left = "get pods,leases,jobs,poddisruptionbudgets,networkpolicies -o name"
        eventually("nothing is left", lambda: self.kubectl(left), until=lambda names: not names, every=1, within=120)
