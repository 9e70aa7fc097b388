"""Check rdzv-core on two real GPUs, and print a table for a bug report. It needs no server.

The exit status is 0 if all cases are right, 1 if one is wrong, and 2 if none could be run.
"""

from __future__ import annotations

import argparse
import importlib.util
import platform
import re
import shutil
import sys
import tempfile
from contextlib import suppress
from importlib.metadata import version
from pathlib import Path

from scripts.clean_start import start_clean
from tests.jobs.fork_server import ForkServer
from tests.jobs.gpu.cases import CASES, Scene
from tests.jobs.gpu.report import play, table

OF_THE_MACHINE = ("TMPDIR", "*_VISIBLE_DEVICES", "CUDA_*", "NVIDIA_*", "NCCL_*", "GLOO_*", "FI_*", "UCX_*")
"""The variables that its GPUs and its network may need."""


def obstacle(*, stand_in: bool) -> str:
    """Say why the cases cannot run here; empty if they can."""
    if importlib.util.find_spec("torch") is None:
        return "torch is not installed. Run `make test-gpu TORCH=yes`."
    if stand_in:
        return ""
    import torch

    if (count := torch.cuda.device_count()) < 2:
        found = f"This needs two GPUs, and torch {torch.__version__} finds {count}."
        return f"{found} To try the cases on a stand-in, run `make test-gpu ARGS=--stand-in`."
    if not torch.cuda.is_available():
        return f"torch {torch.__version__} cannot use the GPUs. Check that the driver is new enough for it."
    return "" if torch.distributed.is_nccl_available() else f"torch {torch.__version__} was built without NCCL."


def versions(*, stand_in: bool) -> str:
    import torch

    software = f"rdzv-core {version('rdzv-core')}, torch {torch.__version__}, Python {platform.python_version()}"
    if stand_in:
        return f"{software}. No GPU was used: this is a stand-in on the CPU."
    nccl, driver = ".".join(map(str, torch.cuda.nccl.version())), "unknown"
    with suppress(OSError, IndexError):  # the rest of that file names the host that has built the driver
        driver = re.findall(r"\d+\.\d+[.\d]*", Path("/proc/driver/nvidia/version").read_text())[0]
    cards = " and ".join(torch.cuda.get_device_name(index) for index in (0, 1))
    return f"{software}, CUDA {torch.version.cuda}, NCCL {nccl}, driver {driver}, on {cards}."


def main() -> int:
    names = [case.name for case in CASES]
    parser = argparse.ArgumentParser(prog="python -m tests.jobs.gpu", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="CASE", help=", ".join(names))
    parser.add_argument("--stand-in", action="store_true", help="use gloo on the CPU in place of the GPUs")
    arguments = parser.parse_args()
    start_clean(keep=OF_THE_MACHINE)
    if why := obstacle(stand_in=arguments.stand_in):
        print(f"Nothing was tested. {why}", file=sys.stderr)
        return 2
    heading, results = versions(stand_in=arguments.stand_in), []
    folder = Path(tempfile.mkdtemp(prefix="rdzv-gpu-"))
    with ForkServer() as fork_server:
        for case in (case for case in CASES if case.name in arguments.only):
            print(f"Running {case.name} ...", file=sys.stderr)
            results.append(play(case, Scene(folder / case.name, fork_server, stand_in=arguments.stand_in)))
    print(table(heading, results))
    if all(result.is_right for result in results):
        shutil.rmtree(folder)
        return 0
    print(f"The logs are in {folder}. Unlike the table, they may name this machine.", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main())
