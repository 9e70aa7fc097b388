"""What a dict of objects costs a loop, beside a blocking save function and torch's ``async_save``.

    python -m benchmarks.overhead.plain_loop [--states small large many] [--ranks 1 2] [--runs 5] [--steps 500] [--json]

The workers run under our launcher, on gloo, with the same state. While saves are timed, a step only waits, as for a
GPU. Each figure is a median. A first save, which allocates the memory for the copy, is not counted.
If there is a GPU, all ranks keep their state on it.
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from datetime import timedelta
from functools import partial
from itertools import count, pairwise
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp

from rdzv_core.worker.checkpoints import Checkpoints

STATES = {
    "small": ("20 MB", 26, 256),
    "large": ("500 MB", 40, 1024),
    "many": ("10,000 tensors", 1250, 16),
    "huge": ("4 GB", 80, 2048),
}
"""The title, and the number and the width of the layers. With AdamW, a layer has eight tensors."""
DEVICE = torch.device("cuda:0" if torch.cuda.is_available() else "cpu")
STEP_SECONDS = 0.02
BETWEEN_SAVES = timedelta(seconds=0.5)


def read_clock() -> float:
    """Wait for the GPU, so that its copies count."""
    if DEVICE.type == "cuda":
        torch.cuda.synchronize()
    return time.perf_counter()


def build(state: str) -> dict:
    """Return a model and an optimizer, as a restart finds them."""
    _, layers, width = STATES[state]
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width, device=DEVICE) for _ in range(layers)))
    return {"model": model, "optimizer": torch.optim.AdamW(model.parameters())}


def build_trained(state: str) -> dict:
    parts = build(state)
    for parameter in parts["model"].parameters():
        parameter.grad = torch.randn_like(parameter)
    parts["optimizer"].step()
    parts["optimizer"].zero_grad()
    return parts


def save_blocking(parts: dict, folder: Path) -> None:
    if dist.get_rank() == 0:
        torch.save({name: part.state_dict() for name, part in parts.items()}, folder / "state.pt")


def save_with_dcp(parts: dict, group: object, folder: Path) -> object:
    state = {name: part.state_dict() for name, part in parts.items()}
    return dcp.async_save(state, storage_writer=dcp.FileSystemWriter(folder), process_group=group)


def count_with_function(checkpoints: Checkpoints):
    for step in count(1):
        yield step
        checkpoints.after_step(step)


def time_saves(write: object, folder: Path, runs: int) -> dict[str, float]:
    """Return a save's longest stop of the loop, and what all steps until the next save have lost, in milliseconds."""
    os.sync()  # so that no variant pays for the previous one
    checkpoints = Checkpoints(folder, write, every=BETWEEN_SAVES)
    steps = count_with_function(checkpoints) if callable(write) else checkpoints.steps(10**9)

    times, ends_of_saves, latest = [], [], None
    for _ in steps:
        times.append(read_clock())
        if checkpoints.latest_url != latest:
            latest = checkpoints.latest_url
            ends_of_saves.append(len(times) - 1)
        if len(ends_of_saves) > runs:
            break
        time.sleep(STEP_SECONDS)
    checkpoints.finish()

    durations = [1000 * (end - start) for start, end in pairwise(times)]
    usual = statistics.median(durations[: round(BETWEEN_SAVES.total_seconds() / STEP_SECONDS / 2)])  # before any save
    cycles = [durations[start:end] for start, end in pairwise(ends_of_saves)]
    return {
        "stop": statistics.median(max(cycle) - usual for cycle in cycles),
        "lost": statistics.median(sum(cycle) - len(cycle) * usual for cycle in cycles),
    }


def read_memory(field: str) -> int:
    return 1024 * int(re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[1])


def measure_saves(state: str, folder: Path, runs: int, group: object) -> dict:
    parts = build_trained(state)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = read_memory("VmRSS")
    results = {"ours": time_saves(parts, folder / "ours", runs)}
    extra = read_memory("VmHWM") - before

    newest = max((folder / "ours").glob("step-*"))
    own = [file for file in newest.glob("*.pt") if not file.name.startswith("rank-")] if dist.get_rank() == 0 else []
    written = sum(file.stat().st_size for file in [*own, newest / f"rank-{dist.get_rank()}.pt"])
    results["megabytes"] = [None] * dist.get_world_size()
    dist.all_gather_object(results["megabytes"], {"extra": extra / 1e6, "written": written / 1e6})

    results["blocking"] = time_saves(partial(save_blocking, parts), folder / "blocking", runs)
    results["async_save"] = time_saves(partial(save_with_dcp, parts, group), folder / "async_save", runs)
    return results


def measure_loads(state: str, folder: Path, runs: int) -> dict[str, float]:
    """Return the milliseconds from fresh objects to the first batch, for a resume within an epoch."""
    trained = build_trained(state)
    checkpoints = Checkpoints(folder / "epochs", trained, every=1)
    for _ in checkpoints.epochs(2):
        for index, _ in checkpoints.enumerate(range(9)):
            if index == 2:
                break
        break
    del checkpoints, trained

    def load_ours(parts: dict) -> None:
        resumed = Checkpoints(folder / "epochs", parts)
        for _ in resumed.epochs(2):
            index, _ = next(iter(resumed.enumerate(range(9))))
            assert index > 0
            return

    def load_by_hand(parts: dict) -> None:
        saved = torch.load(Checkpoints(folder / "blocking", print).latest / "state.pt", map_location="cpu")
        for name, part in parts.items():
            part.load_state_dict(saved[name])

    samples = {"ours": [], "torch.load": []}
    for _ in range(runs):
        for name, load in (("ours", load_ours), ("torch.load", load_by_hand)):
            parts = build(state)
            dist.barrier()
            began = read_clock()
            load(parts)
            dist.barrier()
            samples[name].append(1000 * (read_clock() - began))
    return {name: statistics.median(values) for name, values in samples.items()}


def measure_steps(folder: Path, runs: int, steps: int) -> dict[str, float]:
    """Return the milliseconds of a step that trains one small layer, and does not save."""
    model = torch.nn.Linear(256, 256, device=DEVICE)
    optimizer = torch.optim.AdamW(model.parameters())
    batch = torch.randn(32, 256, device=DEVICE)

    def time_loop(loop: object) -> float:
        times = []
        for _ in loop:
            times.append(read_clock())
            optimizer.zero_grad()
            model(batch).square().mean().backward()
            optimizer.step()
            if len(times) > steps:
                break
        return 1000 * statistics.median(end - start for start, end in pairwise(times))

    samples = {"ours": [], "after_step": []}
    for run in range(runs):
        ours = Checkpoints(folder / f"ours-{run}", {"model": model, "optimizer": optimizer})
        samples["ours"].append(time_loop(ours.enumerate(range(10**9))))
        samples["after_step"].append(time_loop(count_with_function(Checkpoints(folder / f"function-{run}", print))))
    return {name: statistics.median(values) for name, values in samples.items()}


def measure(arguments: argparse.Namespace, folder: Path) -> None:
    """In each worker. Rank 0 writes the results into the folder."""
    logging.basicConfig(level=logging.ERROR)
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    group = dist.new_group(backend="gloo")

    results = {"step": measure_steps(folder / "steps", arguments.runs, arguments.steps)}
    for state in arguments.states:
        results[state] = measure_saves(state, folder / state, arguments.runs, group)
        results[state]["load"] = measure_loads(state, folder / state, arguments.runs)
        dist.barrier()
        if dist.get_rank() == 0:
            shutil.rmtree(folder / state)

    if dist.get_rank() == 0:
        (folder / "results").write_text(json.dumps(results))
    dist.destroy_process_group()


def run_job(ranks: int) -> dict:
    with tempfile.TemporaryDirectory() as folder:
        torchrun = [
            sys.executable,
            "-m",
            "torch.distributed.run",
            f"--nproc-per-node={ranks}",
            "--local-addr=127.0.0.1",
        ]
        backend = ["--rdzv-backend=folder", f"--rdzv-endpoint={folder}/rdzv", "--rdzv-id=plain-loop"]
        subprocess.run([*torchrun, *backend, "--", __file__, *sys.argv[1:], f"--worker-in={folder}"], check=True)
        return json.loads(Path(folder, "results").read_text())


def print_row(title: str, ours: float, others: dict[str, float]) -> None:
    comparisons = (f"{ours / value:.2f} times {name} ({value:.4g} ms)" for name, value in others.items())
    print(f"  {title:38} {ours:8.4g} ms  {', '.join(comparisons)}")


def print_results(ranks: int, results: dict) -> None:
    print(f"ranks: {ranks}")
    step = results.pop("step")
    print_row("a step without a save", step.pop("ours"), step)
    for state, figures in results.items():
        title = STATES[state][0]
        for key, what in (("stop", "a save's stop"), ("lost", "lost by all steps")):
            print_row(
                f"{title}: {what}", figures["ours"][key], {k: figures[k][key] for k in ("blocking", "async_save")}
            )
        print_row(f"{title}: a load", figures["load"].pop("ours"), figures["load"])
        for rank, megabytes in enumerate(figures["megabytes"]):
            extra, written = megabytes["extra"], megabytes["written"]
            print(f"  {title}: rank {rank} needs {extra:.1f} MB more, and writes {written:.1f} MB")


def main() -> None:
    """Run a job for each number of ranks, and print a table or JSON."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--states", nargs="+", choices=STATES, default=["small", "large", "many"])
    parser.add_argument("--ranks", nargs="+", type=int, default=[1, 2])
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--steps", type=int, default=500, help="in each run without a save")
    parser.add_argument("--json", action="store_true", help="print one JSON value instead of a table")
    parser.add_argument("--worker-in", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.worker_in:
        measure(arguments, arguments.worker_in)
        return

    results_by_ranks = {ranks: run_job(ranks) for ranks in arguments.ranks}
    if arguments.json:
        print(json.dumps(results_by_ranks))
        return
    for ranks, results in results_by_ranks.items():
        print_results(ranks, results)


if __name__ == "__main__":
    main()
