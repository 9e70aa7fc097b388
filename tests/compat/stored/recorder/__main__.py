"""Records what releases store. Use it for a release that has changed a format, or a name in a pickled callback.

    python -m tests.compat.stored.recorder runs VERSION=COMMIT...
    python -m tests.compat.stored.recorder checkpoints VERSION=COMMIT...

It needs root, and ``make servers conda trainers``. The releases up to 0.1.2 also need the library h11.
"""

from __future__ import annotations

import argparse
import base64
import getpass
import json
import lzma
import re
import socket
import sys
import tempfile
import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

from rdzv_etcd import EtcdServer
from rdzv_redis import RedisServer

from plugins.rdzv_k8s.tests.cluster import ApiServer
from scripts import clean_start
from tests.compat.releases import ROOT, Release
from tests.compat.stored import stores
from tests.compat.stored.recorder.checkpoints import record_checkpoints
from tests.compat.stored.recorder.runs import Recording
from tests.compat.stored.recorder.unpacking import unpack
from tests.compat.stored.samples import CHECKPOINTS, FIRST_WITH_DRAINS, RUNS, STORED, as_numbers, run_id_of
from tests.jobs.fork_server import ForkServer

RELEASES_AT_A_TIME = 3
"""A job mostly waits."""


def unwrapped(content: bytes) -> bytes:
    """Add what the content holds in Base64, which some backends also compress."""
    parts = [content]
    for encoded in re.findall(rb"[A-Za-z0-9+/]{40,}={0,2}", content):
        with suppress(ValueError, zlib.error):
            parts.append(unwrapped(base64.b64decode(encoded)))
            parts.append(zlib.decompress(base64.b64decode(encoded)))
    return b"\n".join(parts)


def save(version: str, name: str, content: bytes) -> None:
    """Refuse a sample that names this machine."""
    paths = [ROOT, Path.home(), sys.prefix, f"{tempfile.gettempdir()}/tmp"]
    words = [socket.gethostname(), getpass.getuser()]
    traces = [*(re.escape(str(path)) for path in paths), *(rf"[\"' ]{re.escape(word)}\\?[\"' ,.@]" for word in words)]
    if found := re.search(f"({'|'.join(traces)}).{{0,80}}", unwrapped(content).decode("latin-1")):
        raise ValueError(f"{version}/{name} would name this machine: {found[0]!r}")

    (STORED / version).mkdir(exist_ok=True)
    (STORED / version / name).write_bytes(lzma.compress(content))


def start_servers(stack: ExitStack, home: Path) -> Callable[[str, Release, Path], bytes]:
    """Return the function that records the runs of a release on these servers."""
    redis = stack.enter_context(RedisServer())
    etcd = stack.enter_context(EtcdServer(durable=False))
    kubernetes = stack.enter_context(ApiServer(stack.enter_context(EtcdServer(durable=False)), home))

    def record_runs(version: str, release: Release, folder: Path) -> bytes:
        run_id = run_id_of(version)
        places: dict[str, stores.Store] = {
            "redis": stores.Redis(redis.endpoint, run_id),
            "etcd-v3": stores.EtcdV3(etcd.endpoint, run_id),
            "etcd-v2": stores.EtcdV2(etcd.endpoint, run_id),
            "c10d-file": stores.C10dFile(folder / "c10d"),
        }
        if (release.sources / "plugins/rdzv_folder").exists():
            places["folder"] = stores.Folder(folder / "shared")
        if (release.sources / "plugins/rdzv_k8s").exists():
            places["k8s"] = stores.Kubernetes(kubernetes)

        with ForkServer(python=release.python) as forks, ThreadPoolExecutor(len(places)) as pool:
            forks.warm_up()
            shared = {"forks": forks, "rdzv": release.python.with_name("rdzv"), "run_id": run_id}
            can_drain = as_numbers(version) >= FIRST_WITH_DRAINS
            recordings = [
                Recording(**shared, can_drain=can_drain, store=store, folder=folder / "jobs" / name)
                for name, store in places.items()
            ]
            samples = dict(zip(places, pool.map(Recording.play, recordings), strict=True))
        return json.dumps(samples, indent=1).encode()

    return record_runs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kind", choices=["runs", "checkpoints"])
    parser.add_argument("releases", nargs="+", metavar="VERSION=COMMIT")
    given = parser.parse_args()
    clean_start.reset_environment()

    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        record = start_servers(stack, home) if given.kind == "runs" else record_checkpoints

        def record_release(words: str) -> None:
            version, commit = words.split("=")
            folder = home / version
            folder.mkdir()
            content = record(version, unpack(commit, folder), folder)
            save(version, RUNS if given.kind == "runs" else CHECKPOINTS, content)

        with ThreadPoolExecutor(RELEASES_AT_A_TIME) as pool:
            list(pool.map(record_release, given.releases))


if __name__ == "__main__":
    main()
