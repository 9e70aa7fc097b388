"""Check rdzv-core on real GPUs, and print a table for a bug report. It needs no server.

It uses two GPUs. If there is only one, the ranks share it.

With --fake, it needs a CUDA build of torch and a C++ compiler instead of the GPUs, and tries each NCCL backend.

The exit status is 0 if all cases are right, 1 if one is wrong, and 2 if none could be run.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import platform
import re
import shutil
import sys
import tempfile
from contextlib import suppress
from functools import partial
from importlib.metadata import version
from multiprocessing import get_context
from pathlib import Path

from scripts.clean_start import OF_GPUS, start_clean
from tests.jobs.fork_server import ForkServer
from tests.jobs.gpu.cases import CASES
from tests.jobs.gpu.fake.build import build
from tests.jobs.gpu.recordings import record
from tests.jobs.gpu.report import play, table
from tests.jobs.gpu.scenes import FAKE, ONE_GPU, REAL_GPUS, STAND_IN, TWO_GPUS, Scene

SWITCH, BACKENDS = "TORCH_DIST_USE_NCCL2", {"nccl": "0", "nccl2": "1"}
"""If torch has both backends, this variable chooses what "nccl" means. The wheels of 2.16 have only nccl2."""


def obstacle(on: str) -> str:
    """Say why the cases cannot run here; empty if they can."""
    if importlib.util.find_spec("torch") is None:
        return "torch is not installed. Run `make test-gpu TORCH=yes`."
    if on == STAND_IN:
        return ""
    import torch

    if on == FAKE:
        if not all(map(shutil.which, (os.getenv("CXX", "c++").split()[0], "nm"))):
            return "This needs a C++ compiler and nm. On Debian, install g++."
        is_fit = torch.__version__ >= "2.15" and int((torch.version.cuda or "0").split(".")[0]) >= 13
        return "" if is_fit else f"This needs torch 2.15 or later, built for CUDA 13, and not {torch.__version__}."
    if torch.cuda.device_count() == 0:
        found = f"This needs a GPU, and torch {torch.__version__} finds none."
        return f"{found} To try the cases on a stand-in, run `make test-gpu ARGS=--stand-in`."
    if not torch.cuda.is_available():
        return f"torch {torch.__version__} cannot use the GPUs. Check that the driver is new enough for it."
    return "" if torch.distributed.is_nccl_available() else f"torch {torch.__version__} was built without NCCL."


def has_only_one_gpu() -> bool:
    import torch

    return torch.cuda.device_count() == 1


def versions(on: str) -> str:
    import torch

    software = f"rdzv-core {version('rdzv-core')}, torch {torch.__version__}, Python {platform.python_version()}"
    if on == STAND_IN:
        return f"{software}. No GPU was used: this is {on}, with the CPU for CUDA and gloo for NCCL."
    if on == FAKE:
        return f"{software}. No GPU was used: this is {on}, on the CPU."
    nccl, driver = ".".join(map(str, torch.cuda.nccl.version())), "unknown"
    with suppress(OSError, IndexError):  # the rest of that file names the host that has built the driver
        driver = re.findall(r"\d+\.\d+[.\d]*", Path("/proc/driver/nvidia/version").read_text())[0]
    if on == ONE_GPU:
        cards = f"one {torch.cuda.get_device_name(0)}, which the ranks share"
    else:
        cards = " and ".join(torch.cuda.get_device_name(index) for index in (0, 1))
    return f"{software}, CUDA {torch.version.cuda}, NCCL {nccl}, driver {driver}, on {cards}."


def parse() -> argparse.Namespace:
    names = [case.name for case in CASES]
    parser = argparse.ArgumentParser(prog="python -m tests.jobs.gpu", description=__doc__)
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="CASE", help=", ".join(names))
    parser.add_argument("--backend", choices=BACKENDS, help="the NCCL backend (default: torch's; with --fake, each)")
    parser.add_argument("--record", action="store_true", help="keep torch's messages and counters for the quick tests")
    ground = parser.add_mutually_exclusive_group()
    ground.add_argument("--stand-in", dest="on", action="store_const", const=STAND_IN, help="use gloo on the CPU")
    ground.add_argument("--fake", dest="on", action="store_const", const=FAKE, help="use a fake CUDA and NCCL")
    parser.set_defaults(on=TWO_GPUS)
    return parser.parse_args()


def play_all(arguments: argparse.Namespace, folder: Path, heading: str, backend: str | None) -> tuple[str, bool]:
    """Play the chosen cases on one NCCL backend, or on torch's default. Return the table, and whether all are right."""
    variables = ({SWITCH: BACKENDS[backend]} if backend else {}) | {"RDZV_TEST_RECORD": "1" * arguments.record}
    chosen = [case for case in CASES if case.name in arguments.only]
    left_out = [case for case in chosen if arguments.on not in case.runs_on]

    results = []
    with ForkServer() as fork_server:
        for case in (case for case in chosen if case not in left_out):
            scene = Scene(folder / (backend or "") / case.name, fork_server, on=arguments.on)
            scene.job.environment |= variables
            results.append(result := play(case, scene))
            print(f"{case.name} {result.backend}: {'right' if result.is_right else 'WRONG'}", file=sys.stderr)
            if arguments.record:
                record(case.name, scene)
    return table(heading, results, left_out), all(result.is_right for result in results)


def main() -> int:
    arguments = parse()
    start_clean(keep=("TMPDIR", *OF_GPUS, SWITCH) if arguments.on in REAL_GPUS else ("TMPDIR", "CXX", "CUDA_HOME"))

    why = obstacle(arguments.on)
    if not why and arguments.on == TWO_GPUS and has_only_one_gpu():
        arguments.on = ONE_GPU

    has_case = any(case.name in arguments.only and arguments.on in case.runs_on for case in CASES)
    if not why and not has_case:
        why = f"None of these cases runs on {arguments.on}."
    if why:
        print(f"Nothing was tested. {why}", file=sys.stderr)
        return 2

    heading = versions(arguments.on)
    backends = [arguments.backend]
    folder = Path(tempfile.mkdtemp(prefix="rdzv-gpu-"))
    print(f"Running the cases on {arguments.on} ...", file=sys.stderr)
    if arguments.on == FAKE:
        library = build(Path(sys.modules["torch"].__file__).parents[1], folder)
        os.environ.update(LD_PRELOAD=str(library), CUDA_VISIBLE_DEVICES="0,1")
        has_both = getattr(sys.modules["torch.distributed.distributed_c10d"], "_NCCL_LEGACY_AVAILABLE", True)
        if has_both and not arguments.backend:
            backends = [*BACKENDS]

    with get_context("fork").Pool(len(backends)) as pool:  # most of the time, a case waits
        tables = pool.map(partial(play_all, arguments, folder, heading), backends)
    print("\n\n".join(text for text, _ in tables))

    if all(is_right for _, is_right in tables):
        shutil.rmtree(folder)
        return 0
    print(f"The logs are in {folder}. Unlike the table, they may name this machine.", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main())
