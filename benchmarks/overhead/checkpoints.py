"""What ``Checkpoints`` costs, beside the code of the DDP recipe of 0.1.22: a save, a step, and many marks.

    python -m benchmarks.overhead.checkpoints [--megabytes 500] [--runs 9] [--steps 2000] [--marks 16000] [--json]

Two workers run under our launcher, on gloo. The variants take turns, and each figure is a median.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist

from rdzv_core import worker
from rdzv_core.worker.checkpoints import Checkpoints
from rdzv_training.checkpoints import deleting, layout

RECIPE = "recipe of 0.1.22"
NEVER = 10**9


class Recipe:
    """What the DDP recipe of 0.1.22 does after each step."""

    def __init__(self, file: Path, state: torch.Tensor, every: int) -> None:
        self._file, self._state, self._every = file, state, every
        self.step = 0

    def after_step(self, step: int) -> None:
        """Check for a notice, and save if that is due."""
        self.step = step
        has_notice = torch.tensor(int(worker.notice() is not None), device="cpu")
        dist.all_reduce(has_notice)
        if has_notice or step % self._every == 0:
            worker.progress(pause=600)
            if dist.get_rank() == 0:
                self._save()
            dist.barrier()
        worker.progress(step)

    def _save(self) -> None:
        draft = self._file.with_suffix(".draft")
        with draft.open("wb") as file:
            torch.save(self._state, file)
            file.flush()
            os.fsync(file.fileno())
        draft.replace(self._file)


def milliseconds_of(function: Callable[[], object]) -> float:
    """Time one call."""
    began = time.perf_counter()
    function()
    return 1000 * (time.perf_counter() - began)


def time_steps(variant: Recipe | Checkpoints, steps: int) -> float:
    """Return the mean milliseconds of a step that does no training."""
    os.sync()  # so that no variant pays for the previous one
    dist.barrier()
    return milliseconds_of(lambda: [variant.after_step(variant.step + 1) for _ in range(steps)]) / steps


def time_marks(root: Path, world: int) -> dict[str, float]:
    """Return rank 0's milliseconds for a checkpoint of so many ranks."""
    name = layout.Name(1, 1)
    (root / str(name) / layout.RANKS_DONE).mkdir(parents=True)
    (root / str(name) / "state").touch()
    for rank in range(world):
        (root / str(name) / layout.RANKS_DONE / layout.mark_name(rank, world)).touch()

    assert layout.is_complete(root, name)
    return {
        "check": milliseconds_of(partial(layout.is_complete, root, name)),
        "delete": milliseconds_of(partial(deleting.delete_complete, root, name)),
    }


def measure(arguments: argparse.Namespace, folder: Path) -> None:
    """In each worker. Rank 0 writes the medians into the folder."""
    dist.init_process_group("gloo")
    state = torch.rand(arguments.megabytes * 250_000)

    def write(target: Path) -> None:
        if dist.get_rank() == 0:
            torch.save(state, target / "checkpoint.pt")

    saving_recipe = Recipe(folder / "checkpoint.pt", state, every=1)
    saving_class = Checkpoints(folder / "saves", write, every=1, keep=1)
    stepping = {
        RECIPE: Recipe(folder / "checkpoint.pt", state, every=NEVER),
        "Checkpoints": Checkpoints(folder / "steps", write, every=NEVER),
        "notice_every=10": Checkpoints(folder / "steps", write, every=NEVER, notice_every=10),
    }

    samples = defaultdict(list)
    for _ in range(arguments.runs):
        samples["a save", RECIPE].append(time_steps(saving_recipe, 1))
        blocked = time_steps(saving_class, 1)
        samples["a save", "Checkpoints"].append(blocked)
        samples["a save", "with its clean-up"].append(blocked + milliseconds_of(saving_class.finish))
        for name, variant in stepping.items():
            samples["a step", name].append(time_steps(variant, arguments.steps))

    if dist.get_rank() == 0:
        for _ in range(arguments.runs):
            for name, milliseconds in time_marks(folder / "marks", arguments.marks).items():
                samples[f"{arguments.marks} marks", name].append(milliseconds)

        medians = defaultdict(dict)
        for (what, name), values in samples.items():
            medians[what][name] = statistics.median(values)
        (folder / "results").write_text(json.dumps(medians))
    dist.destroy_process_group()


def main() -> None:
    """Start the workers, and print a table or JSON."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--megabytes", type=int, default=500)
    parser.add_argument("--runs", type=int, default=9)
    parser.add_argument("--steps", type=int, default=2000, help="in each run")
    parser.add_argument("--marks", type=int, default=16000)
    parser.add_argument("--json", action="store_true", help="print one JSON value instead of a table")
    parser.add_argument("--worker-in", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.worker_in:
        measure(arguments, arguments.worker_in)
        return

    with tempfile.TemporaryDirectory() as folder:
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--local-addr=127.0.0.1"]
        backend = ["--rdzv-backend=folder", f"--rdzv-endpoint={folder}/rdzv", "--rdzv-id=checkpoints"]
        subprocess.run([*torchrun, *backend, "--", __file__, *sys.argv[1:], f"--worker-in={folder}"], check=True)
        results = json.loads(Path(folder, "results").read_text())

    if arguments.json:
        print(json.dumps(results))
        return
    for what, variants in results.items():
        for name, milliseconds in variants.items():
            ratio = f"{milliseconds / variants[RECIPE]:.2f} times the recipe" if RECIPE in variants else ""
            print(f"{what:12} {name:18} {milliseconds:9.3f} ms  {ratio}")


if __name__ == "__main__":
    main()
