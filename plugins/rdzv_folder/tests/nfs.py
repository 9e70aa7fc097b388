"""Real NFS: user-mode Linux runs a server, and clients with their own caches. It has no network to the outside.

    python -m plugins.rdzv_folder.tests.nfs -m pytest plugins/rdzv_folder/tests/on_nfs.py

runs Python with these arguments in there. It sees the files of this machine, and cannot change them.
"""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from tests.jobs.fork_server import begin_like_a_command

ROOT = Path(__file__).parents[3]
DISK = Path("/run/disk")
"""What the server exports."""
VERSIONS = ("3", "4.2")
CLIENTS = (1, 2, 3)


def mount_point(version: str, client: int) -> Path:
    return Path(f"/run/nfs{version}-{client}")


def set_power(client: int, *, on: bool) -> None:
    """Without power, the packets between a client and the server are lost."""
    subprocess.run(["ip", "route", "delete" if on else "add", "blackhole", f"10.78.{client}.2"], check=True)


def count_requests(mount: Path) -> dict[str, int]:
    """How many requests of each kind the kernel has sent for a mount."""
    section = Path("/proc/self/mountstats").read_text().split(f" mounted on {mount} ")[1].split("\ndevice ")[0]
    rows = (line.split() for line in section.partition("per-op statistics")[2].strip().splitlines())
    return {row[0].rstrip(":"): int(row[1]) for row in rows}


def run_python(*arguments: str, memory: str = "1G") -> int:
    """Boot, run Python, and return its exit status."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "command").write_text(f"cd {shlex.quote(str(ROOT))} && {shlex.join([sys.executable, *arguments])}")
        # Small inodes have time stamps of whole seconds: the worst case for the caches of NFS 3.
        subprocess.run(["/sbin/mkfs.ext4", "-q", "-I", "128", folder / "disk", "256M"], check=True)
        boot = ["linux.uml", f"mem={memory}", "quiet", "rootfstype=hostfs", "ro", "con=null", "con0=null,fd:1"]
        boot += [f"init={Path(__file__).with_name('nfs_init.sh')}", f"ubd0={folder}/disk", f"uml_dir={folder}"]
        with subprocess.Popen(
            [*boot, f"EXCHANGE={folder}"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            start_new_session=True,
            preexec_fn=begin_like_a_command,
        ) as linux:
            try:
                for line in linux.stdout:
                    print(line, end="", flush=True)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(linux.pid, signal.SIGKILL)
        return int((folder / "status").read_text())


if __name__ == "__main__":
    sys.exit(run_python(*sys.argv[1:]))
