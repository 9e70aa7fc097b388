"""A marker is planted in each kind of failure. Only the log of the failing node may have it.

Another is planted in the password and the run key. No log may have that one.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from plugins.rdzv_k8s.tests.cluster import Namespace, control_plane
from tests.jobs.launcher import CONF, python_path
from tests.jobs.queries import history
from tests.tiers import before_release

pytestmark = [pytest.mark.needs_torch, pytest.mark.slow, pytest.mark.timeout(300)]

MARKER = "patient-Meyer"
SECRET = "tiger-lily"
RUN_KEY = f"it's a {SECRET} of 32 characters or more"

WITH_API = "import rdzv_core.worker\n"
FAILURES = {
    "KeyError in find_label at train.py": "find_label()",
    "FileNotFoundError: No such file or directory": "open(MARKER)",
    "CalledProcessError at train.py": "subprocess.run(['false', MARKER], check=True)",
    "ValueError at train.py": f"{WITH_API}try: find_label()\nexcept KeyError: raise ValueError(MARKER)",
    "IndexError at train.py": f"{WITH_API}try: raise IndexError(MARKER)\nexcept IndexError: sys.exit(1)",
    "SIGABRT (CUDA out of memory)": "os.write(2, f'what():  CUDA out of memory: {MARKER}'.encode())\nos.abort()",
    "the cause is in the log of its node (host 127.0.0.1)": f"{WITH_API}raise rdzv_core.worker.TrainingRefused(MARKER)",
}
"""One round ends with each. The key is what all nodes learn of it."""

SCRIPT = f"""
import os, resource, subprocess, sys, time
from pathlib import Path
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
MARKER = "-".join({MARKER.split("-")})
def find_label():
    return {{}}[MARKER]

begun = Path(__file__).with_name("begun-" + os.environ["RDZV_ROUND"])
if os.environ["RANK"] != "0":
    from rdzv_core import worker
    for step in (1, 2):  # with progress, no round waits for a backoff
        worker.progress(10 * int(os.environ["RDZV_ROUND"]) + step)
    begun.touch()
    time.sleep(600)
while not begun.exists():
    time.sleep(0.02)
"""

PLUGIN = """
import os, pluggy
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, export

def open_file(name):
    return open(os.path.join(os.environ["RDZV_TEST_PROGRESS"], name), "a")

provider = TracerProvider()
provider.add_span_processor(export.SimpleSpanProcessor(export.ConsoleSpanExporter(out=open_file("spans"))))
trace.set_tracer_provider(provider)

@pluggy.HookimplMarker("rdzv_core")
def rdzv_event(event):
    with open_file("events") as file:
        print(repr(event), event.to_dict(), event, file=file)
"""
"""A hook plugin that keeps all events, and the spans of rdzv-otel."""

SPY = """
import os, socket, ssl

def keep(method):
    def send(self, data, *arguments):
        with open(os.path.join(os.environ["RDZV_TEST_PROGRESS"], "sent"), "ab") as file:
            file.write(data)
        return method(self, data, *arguments)
    return send

for kind in (socket.socket, ssl.SSLSocket):
    kind.send, kind.sendall = keep(kind.send), keep(kind.sendall)
"""
"""Keeps all that the launcher's Python sends to its backend and to its peers, before any encryption."""


@pytest.fixture
def store(request, tmp_path) -> Iterator[tuple[str, dict[str, str]]]:
    """The endpoint of a real store for the test's backend, and the variables that its nodes need."""
    from rdzv_c10d.server import C10dServer
    from rdzv_etcd import EtcdServer
    from rdzv_redis import RedisServer

    match request.getfixturevalue("backend"):
        case "folder":
            yield str(tmp_path / "rdzv"), {}
        case "k8s":
            with control_plane(tmp_path) as server:
                yield server.endpoint, {"RDZV_SERVICE_ACCOUNT": str(Namespace(server).account())}
        case "redis":
            with RedisServer(password=SECRET) as server:
                yield server.endpoint, {}  # a URL with that password
        case backend:
            with {"etcd-v3": EtcdServer, "rdzv-c10d": C10dServer}[backend]() as server:
                yield server.endpoint, {}


def write_script(folder: Path) -> Path:
    rounds = [
        f"if os.environ['RDZV_ROUND'] == '{number}':\n" + textwrap.indent(failure, "    ")
        for number, failure in enumerate(FAILURES.values(), start=1)
    ]
    (folder / "train.py").write_text(SCRIPT + "\n".join(rounds))
    return folder / "train.py"


def install_plugin(folder: Path) -> None:
    (folder / "spy.py").write_text(SPY + PLUGIN)
    (metadata := folder / "spy-1.dist-info").mkdir()
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: spy\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text("[rdzv_core.hooks]\nspy = spy\n")


@pytest.mark.parametrize(
    "backend",
    [
        "redis",
        *map(before_release, ["etcd-v3", "rdzv-c10d", "folder"]),
        pytest.param("k8s", marks=[pytest.mark.before_release, pytest.mark.needs_conda("kubernetes")]),
    ],
)
def test_no_message_leaves_the_failing_node(make_job, tmp_path, monkeypatch, store, backend):
    endpoint, variables = store
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    install_plugin(tmp_path)
    job = make_job("2", backend=backend, endpoint=endpoint, fork_server=None)
    conf = {**CONF, "keep_alive_interval": 5, "exit_timeout": 1, "run_key": RUN_KEY}
    options = ",".join(f"{name}={value}" for name, value in conf.items())
    command = ["torchrun", "--nnodes=2", "--max-restarts=99", "--redirects=2", f"--rdzv-conf={options}"]
    command += [f"--rdzv-backend={backend}", f"--rdzv-endpoint={endpoint}", f"--rdzv-id={job.run_id}"]

    for name, address in (("fails", "127.0.0.1"), ("peer", "127.0.0.2")):
        own = {"PYTHONPATH": python_path(tmp_path), "TORCHELASTIC_ERROR_FILE": str(job.folder / name / "error.json")}
        own["LOGLEVEL"] = "INFO" if name == "fails" else "DEBUG"
        job.run(name, [*command, f"--local-addr={address}", str(write_script(tmp_path))], **own)
    job.patience = 240
    assert job.statuses() == {"fails": 1, "peer": 1}

    fails, peer = job.nodes.values()
    monkeypatch.setenv("RDZV_RUN_KEY", RUN_KEY)
    stored = str(history(endpoint, job.run_id, backend))
    assert [name for name in FAILURES if name not in peer.log() or name not in stored] == [], job.story()
    assert MARKER in fails.log().splitlines()[-1]
    for node in (fails, peer):
        assert "Starting elastic_operator" in node.log()
        assert SECRET not in node.log()

    files = [*job.folder.glob("*/*"), *tmp_path.glob("rdzv/**/*")]
    outside = {file: file.read_bytes() for file in files if file.is_file() and file != fails.folder / "log"}
    for name in ("sent", "events", "spans"):
        assert outside[fails.folder / name]
    assert [file for file, content in outside.items() if MARKER.encode() in content] == []
    assert MARKER not in stored
