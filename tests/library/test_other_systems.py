"""macOS and Windows, as far as Linux can imitate them. `make lint-macos` checks the names that macOS lacks."""

from __future__ import annotations

import select
import socket
import subprocess
import sys

import pytest
from rdzv_testing.proxy import FaultProxy

from rdzv_core.kit.dialling import set_keep_alive

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="imitates other systems on Linux")


def test_on_macos_the_idle_time_of_a_connection_has_another_name(monkeypatch):
    idle_option = socket.TCP_KEEPIDLE
    monkeypatch.delattr(socket, "TCP_KEEPIDLE")
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", idle_option, raising=False)

    with socket.socket() as connection:
        set_keep_alive(connection, idle=7, interval=1, probes=3)
        assert connection.getsockopt(socket.IPPROTO_TCP, idle_option) == 7


def test_on_macos_the_proxy_forwards(monkeypatch, redis_endpoint: str):
    monkeypatch.delattr(select, "POLLRDHUP")
    port = int(redis_endpoint.rpartition(":")[2])

    with FaultProxy("127.0.0.1", port) as proxy, socket.create_connection(("127.0.0.1", proxy.port), 60) as client:
        client.sendall(b"PING\r\n")
        assert client.recv(100) == b"+PONG\r\n"


AS_ON_WINDOWS = """
import asyncio, ctypes, importlib.metadata, multiprocessing, os, secrets, shutil, sys, tempfile  # these see Linux

sys.platform = "win32"
sys.modules.update(fcntl=None, resource=None, pwd=None)
del os.register_at_fork

import rdzv_core

params = rdzv_core.RendezvousParameters("redis", "127.0.0.1:1", "job", 1, 1)
"""


def run_as_on_windows(program: str) -> subprocess.CompletedProcess:
    return subprocess.run([sys.executable, "-c", AS_ON_WINDOWS + program], capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    "program",
    [
        "rdzv_core.get_rendezvous_handler(params)",
        "rdzv_core.open_handler(params, None)",
        "import rdzv_redis; rdzv_redis.create_handler(params)",
        "from rdzv_launcher import entry; entry.create_handler_by_name(params, ())",
    ],
)
def test_on_windows_each_way_to_a_handler_gives_one_clear_error(program: str):
    stderr = run_as_on_windows(program).stderr
    assert stderr.count("Traceback") == 1
    *_, last = (line for line in stderr.splitlines() if not line.startswith("lazy import of "))  # Python's own note
    assert "RendezvousError: The backends of rdzv-core do not run on Windows" in last


@pytest.mark.parametrize(
    "names",
    [
        pytest.param(["c10d", "static"], marks=pytest.mark.needs_torch),
        ["etcd", "etcd-v2", "etcd-v3", "folder", "k8s", "redis"],
    ],
)
def test_on_windows_each_of_our_backends_is_refused(names: list[str]):
    done = run_as_on_windows(f"""
for name in {names}:
    params.backend = name
    try:
        rdzv_core.get_rendezvous_handler(params)
    except rdzv_core.RendezvousError as error:
        print(error)
""")
    assert done.stdout.count("do not run on Windows") == len(names), done.stderr


PORTABLE_PLUGIN = {
    "portable-1.dist-info/METADATA": "Name: portable\nVersion: 1",
    "portable-1.dist-info/entry_points.txt": """
[rdzv_core.backends]
plain = portable.creators:create
lazy = portable:create
""",
    "portable/__init__.py": """
def __getattr__(name):
    from rdzv_core.kit.lazy import load
    return load(globals(), name, {"create": "creators"})
""",
    "portable/creators.py": """
from types import SimpleNamespace
def create(params):
    return SimpleNamespace(get_backend=lambda: params.backend)
""",
}


def test_on_windows_a_plugin_with_its_own_handler_works(tmp_path, monkeypatch):
    for name, text in PORTABLE_PLUGIN.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))

    done = run_as_on_windows("""
for name in ("lazy", "plain"):
    params.backend = name
    print(rdzv_core.get_rendezvous_handler(params).get_backend())
""")
    assert (done.stdout, done.stderr) == ("lazy\nplain\n", "")


def test_on_windows_a_script_can_call_the_worker_module():
    done = run_as_on_windows("from rdzv_core import worker; worker.progress(1); print(worker.notice())")
    assert (done.stdout, done.stderr) == ("None\n", "")
