"""Train on three nodes while one is killed, one joins, one fails at each start, and one is preempted.

Every node is a real torchrun launcher with a real worker; only that they share this machine is pretended. The
server that they meet on is started here and dies with the demo.
"""

from __future__ import annotations

import argparse
import importlib.util
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))  # scripts/ is in the clone, and is not installed
from display import Display
from nodes import Nodes
from story import CHAPTERS, DemoError, Story

from rdzv_core import RendezvousError
from rdzv_core.discovery import SERVERS, Discovery
from rdzv_core.kit.servers import DevServer
from scripts.clean_start import start_clean

OPTIONS = {
    "keep_alive_interval": 1,  # a lost node is missed after three of these
    "last_call_timeout": 2,  # how long two of three nodes wait for the third
    "scale_up_delay": 1,  # how long a newcomer waits before it disturbs a healthy round
    "drain_bad_nodes": "true",  # a node that fails three times is left out
    "leave_notice": 60,  # how long all workers get to save before a node leaves or joins
    "warm_workers": "true",  # the next workers import torch while these train
}
"""Set so that there is something to watch; the defaults suit jobs of hours."""


def name_for_torchrun(backend: str, plugins: Discovery) -> str:
    """What torchrun calls ``backend``: torch keeps a few names to itself, and ours then begin with ``rdzv-``.

    Of several versions, as in ``etcd-v3``, it is the latest.

    Raises:
        DemoError: No plugin that torchrun could load offers it.
    """
    installed = plugins.names("torchrun.handlers")
    versions = sorted((name for name in installed if name.startswith(f"{backend}-v")), reverse=True)
    for name in (backend, f"rdzv-{backend}", *versions):
        if name in installed:
            return name

    if backend in plugins.names("rdzv_core.backends") and backend != "static":  # that one would be torch's
        return backend
    raise DemoError(f"no plugin offers '{backend}' to torchrun. Installed: {', '.join(installed) or 'nothing'}.")


@contextmanager
def endpoint_for(backend: str, port: int, folder: Path, plugins: Discovery) -> Iterator[str]:
    """Yield where the nodes meet. A server, found as any plugin's is, runs as long as the demo.

    Raises:
        DemoError: There is no such plugin, no server program, or the port is taken.
    """
    if backend == "folder":  # it needs no server
        yield str(folder.resolve() / "rdzv")
        return

    # The backend `etcd-v3` has the server `etcd`.
    fitting = [name for name in plugins.names(SERVERS) if name in backend.split("-")]
    if not fitting:
        raise DemoError(f"no plugin offers a server for '{backend}'. Installed: {', '.join(plugins.names(SERVERS))}.")

    try:
        server_class = plugins.load(SERVERS, fitting[0])
        server: DevServer = server_class(port=port)
        server.start()
    except (ValueError, OSError, RendezvousError) as error:
        raise DemoError(str(error)) from error

    try:
        yield server.endpoint
    finally:
        server.stop()


def torchrun_arguments(backend: str, endpoint: str, run_id: str) -> list[str]:
    """Return the arguments that all nodes pass to torchrun."""
    return [
        "--nnodes=2:4",
        "--nproc-per-node=1",
        "--max-restarts=10",
        f"--rdzv-backend={backend}",
        f"--rdzv-endpoint={endpoint}",
        f"--rdzv-id={run_id}",
        "--rdzv-conf=" + ",".join(f"{name}={value}" for name, value in OPTIONS.items()),
        "--local-addr=127.0.0.1",
    ]


def play(story: Story) -> None:
    """Play all chapters, and leave no node running."""
    try:
        for chapter in CHAPTERS:
            chapter(story)
    finally:
        story.nodes.stop()


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--backend", default="redis", help="the rendezvous backend (default: redis)")
    parser.add_argument("--port", type=int, default=0, help="port of the server (default: a free one)")
    parser.add_argument("--steps", type=int, default=400, help="how long to train (default: 400)")
    parser.add_argument(
        "--folder", type=Path, help="where to keep logs and the checkpoint (default: removed at the end)"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object per line")
    return parser.parse_args()


def main() -> int:
    """Run the demo. Return its exit status."""
    arguments = parse_arguments()
    if importlib.util.find_spec("torch") is None:
        print("demo: torch is not installed here; `make demo TORCH=yes` lets pip fetch it", file=sys.stderr)
        return 1

    # Variables of the user's shell, such as GLOO_SOCKET_IFNAME, could break the demo.
    start_clean(keep=("TMPDIR", "RDZV_REDIS_BINARY", "TORCHELASTIC_ETCD_BINARY_PATH"))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # so that the clean-up runs

    folder = arguments.folder or Path(tempfile.mkdtemp(prefix="rdzv-demo-"))
    folder.mkdir(parents=True, exist_ok=True)
    keep_folder = arguments.folder is not None
    display = Display(as_json=arguments.json)
    story = None
    try:
        plugins = Discovery()
        backend = name_for_torchrun(arguments.backend, plugins)
        with endpoint_for(backend, arguments.port, folder, plugins) as endpoint:
            display.tell("server", f"{backend} at {endpoint}; logs in {folder}", folder=str(folder))
            nodes = Nodes(
                folder=folder,
                launcher=torchrun_arguments(backend, endpoint, run_id=f"demo-{folder.name}"),
                program=[f"--folder={folder}", f"--steps={arguments.steps}"],
            )
            story = Story(nodes, display, arguments.steps)
            play(story)
    except DemoError as error:
        where = ""
        if story is not None:  # nodes have run, and their logs may say why
            keep_folder = True
            where = f" while {story.chapter}; logs: {folder}"
        display.close()
        print(f"demo: failed{where}: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        display.close()
        print("demo: interrupted, all nodes stopped", file=sys.stderr)
        return 128 + signal.SIGINT
    finally:
        display.close()
        if not keep_folder:
            shutil.rmtree(folder, ignore_errors=True)

    if arguments.json:
        display.tell("demo", "ok")
    else:
        print("demo: ok")
    return 0


if __name__ == "__main__":
    sys.exit(main())
