"""Starts a recipe three times on two s3fs mounts of one bucket. test_buckets.py runs it in namespaces of its own.

    python -m tests.docs.resume_on_s3fs EMPTY_FOLDER RECIPE

The exit status is 0 if each start resumes from the last save of the one before it.
"""

from __future__ import annotations

import os
import runpy
import socket
import subprocess
import sys
import traceback
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path

import torch._dynamo  # noqa: F401 - an optimizer imports it, and the forks need not repeat that
from rdzv_testing.conformance import eventually
from torch.optim.optimizer import register_optimizer_step_post_hook

from rdzv_core.kit.servers import free_port
from tests.conda import conda_program
from tests.jobs.launcher import TRAINERS

PORT = 9000
KEY = "dummydummy"
VARIABLES = {
    **dict.fromkeys(("MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"), KEY),
    "AWS_EC2_METADATA_DISABLED": "true",
    "MINIO_UPDATE": "off",
    "MINIO_BROWSER": "off",
    "MINIO_CI_CD": "on",  # allows its data on the root disk
}
STARTS = [("ab", 25), ("b", 15), ("ab", None)]
"""The nodes of each start by rank, and the steps after which it is killed. The recipes save after each tenth step."""
STEPS_LEFT = 30
"""For the last start, if each has resumed: from 0 to 25, from 20 to 35, and from 30 to 60."""


def start(folder: Path, program: str, *arguments: object) -> None:
    command = [conda_program("minio" if program == "minio" else "buckets", program), *map(str, arguments)]
    subprocess.Popen(command, env={**VARIABLES, "HOME": str(folder), "PATH": os.defpath})


def is_server_ready() -> bool:
    connection = HTTPConnection("127.0.0.1", PORT, timeout=10)
    try:
        connection.request("GET", "/minio/health/cluster")
        return connection.getresponse().status == HTTPStatus.OK
    except OSError:
        return False
    finally:
        connection.close()


def mount_bucket(folder: Path) -> None:
    (folder / "minio/bucket").mkdir(parents=True)
    start(folder, "minio", "server", f"--address=127.0.0.1:{PORT}", folder / "minio")
    eventually("the server", is_server_ready, within=60)

    for node in "ab":
        (folder / node).mkdir()
        options = f"url=http://127.0.0.1:{PORT},use_path_request_style"
        start(folder, "s3fs", "bucket", folder / node, "-f", "-o", options)
        eventually("the mount", (folder / node).is_mount, within=60)


def run_rank(last_step: int | None) -> None:
    steps = []

    def count_step(*_: object) -> None:
        steps.append(None)
        if len(steps) == last_step:
            if checkpoints := getattr(sys.modules["__main__"], "checkpoints", None):
                checkpoints._saver.end_running_save()  # a plain loop saves in the background
            os._exit(0)

    register_optimizer_step_post_hook(count_step)
    runpy.run_path(sys.argv[0], run_name="__main__")
    assert (last_step, len(steps)) == (None, STEPS_LEFT), f"a start has ended after {len(steps)} steps"


def fork_rank(mount: Path, rank: int, world: int, port: int, last_step: int | None) -> int:
    if pid := os.fork():
        return pid

    os.chdir(mount)
    os.environ.update(RANK=str(rank), GROUP_RANK=str(rank), WORLD_SIZE=str(world), GROUP_WORLD_SIZE=str(world))
    os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", TORCHELASTIC_RUN_ID="job")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), GLOO_SOCKET_IFNAME="lo")
    try:
        run_rank(last_step)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def main() -> int:
    assert [name for _, name in socket.if_nameindex() if name.startswith(("eth", "en"))] == [], "it needs a namespace"
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    folder = Path(sys.argv[1])
    del sys.argv[:2]
    mount_bucket(folder)

    # The forks share these imports.
    sys.path.append(str(TRAINERS))
    source = Path(sys.argv[0]).read_text()
    for package, module in (("lightning", "lightning"), ("transformers", "transformers.trainer")):
        if f"import {package}" in source:
            __import__(module)

    for nodes, last_step in STARTS:
        port = free_port()
        pids = [fork_rank(folder / node, rank, len(nodes), port, last_step) for rank, node in enumerate(nodes)]
        if any(os.waitpid(pid, 0)[1] for pid in pids):
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
