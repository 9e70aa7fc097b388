"""Runs inside user-mode Linux: starts a script as two ranks on two NFS clients, and then again. See test_nfs.py.

    python -m tests.docs.resume_on_nfs SCRIPT [ARGUMENT ...]

The exit status is 0 if all ranks succeed in both starts.
"""

from __future__ import annotations

import os
import runpy
import socket
import subprocess
import sys
import traceback
from pathlib import Path

import torch._dynamo  # noqa: F401 - an optimizer imports it, and imports are very slow in user-mode Linux

from plugins.rdzv_folder.tests.nfs import DISK
from rdzv_core.kit.servers import free_port
from tests.jobs.launcher import TRAINERS

RANKS = (0, 1)


def mount_folder(client: int) -> Path:
    """Its caches last for an hour, so they cannot expire between the two starts."""
    folder = Path(f"/run/job-{client}")
    folder.mkdir()
    mount = ["mount", "-t", "nfs", "-o", "vers=4.2,actimeo=3600,nosharecache", f"10.78.{client}.1:/job", str(folder)]
    subprocess.run(["nsenter", f"--net=/run/netns/client{client}", *mount], check=True)
    return folder


def start_rank(rank: int, folder: Path, port: int) -> int:
    """Run the script in a fork, and return its process id."""
    if pid := os.fork():
        return pid

    os.chdir(folder)
    os.environ.update(RANK=str(rank), GROUP_RANK=str(rank), WORLD_SIZE="2", GROUP_WORLD_SIZE="2")
    os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", TORCHELASTIC_RUN_ID="job")
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), GLOO_SOCKET_IFNAME="lo")
    try:
        runpy.run_path(sys.argv[0], run_name="__main__")
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def main() -> int:
    del sys.argv[0]
    sys.path.append(str(TRAINERS))
    socket.sethostname("localhost")

    # The forks share these imports.
    source = Path(sys.argv[0]).read_text()
    for package, module in (("lightning", "lightning"), ("transformers", "transformers.trainer")):
        if f"import {package}" in source:
            __import__(module)

    (DISK / "job").mkdir()
    folders = [mount_folder(client=rank + 1) for rank in RANKS]
    for _ in ("the first start", "the restart"):
        port = free_port()
        pids = [start_rank(rank, folders[rank], port) for rank in RANKS]
        statuses = [os.waitpid(pid, 0)[1] for pid in pids]
        if any(statuses):
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
