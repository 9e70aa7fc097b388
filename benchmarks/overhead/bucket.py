"""What ``Checkpoints`` costs with a URL, beside direct uploads: the pause of a save, and the time until it is safe.

    python -m benchmarks.overhead.bucket [--megabytes 20 200 2000] [--files 1000] [--rate 50] [--runs 3] [--json]

One rank saves to MinIO through a limited link. The variants take turns, and each figure is a median. It then counts the
bytes of a resume, and measures the memory of a transfer.
"""

from __future__ import annotations

import argparse
import json
import logging
import multiprocessing
import os
import resource
import statistics
import tempfile
import time
import uuid
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

import fsspec

from rdzv_core.worker.checkpoints import Checkpoints, dcp_reader, find_latest
from tests.s3 import Link, OwnBucket, isolated_server

TENSORS = 20
SMALL_FILE_BYTES = 20_000

Times = tuple[float, float]
"""The seconds for which the training pauses, and those until the save is safe."""
Figures = dict[str, dict[str, float]]


def time_ours(url: str, write: Callable[[Path], object]) -> Times:
    """The pause includes the later step in which rank 0 accepts the save."""
    checkpoints = Checkpoints(f"{url}/{uuid.uuid4().hex}", write, every=10)
    checkpoints.after_step(1)
    checkpoints._saver._background.wait()

    began_at = time.monotonic()
    checkpoints.after_step(10)
    pause = time.monotonic() - began_at
    checkpoints._saver._background.wait()
    safe_at = time.monotonic()

    checkpoints.after_step(11)
    pause += time.monotonic() - safe_at
    assert checkpoints.latest_url
    checkpoints._saver._background.wait()
    return pause, safe_at - began_at


def time_direct(base: str, write: Callable[[str], object]) -> Times:
    began_at = time.monotonic()
    result = write(f"{base}/{uuid.uuid4().hex}")
    pause = time.monotonic() - began_at
    if isinstance(result, Future):
        result.result()
    return pause, time.monotonic() - began_at


def time_tensors(url: str, disk: str, megabytes: int) -> Iterator[tuple[str, Times]]:
    import torch
    import torch.distributed.checkpoint as dcp

    state = {f"layer {number}": torch.rand(megabytes * 250_000 // TENSORS) for number in range(TENSORS)}

    def save_into_fsspec(place: str) -> None:
        with fsspec.open(place, "wb") as file:
            torch.save(state, file)

    def save_in_background(folder: Path) -> object:
        return dcp.async_save(state, storage_writer=dcp.FileSystemWriter(folder))

    yield "local write", time_direct(disk, partial(torch.save, state))
    yield "ours", time_ours(url, lambda folder: torch.save(state, folder / "state.pt"))
    yield "fsspec.open", time_direct(url, save_into_fsspec)
    yield "dcp.save", time_direct(url, lambda place: dcp.save(state, checkpoint_id=place))
    yield "ours, async_save", time_ours(url, save_in_background)
    yield "dcp.async_save", time_direct(url, lambda place: dcp.async_save(state, checkpoint_id=place))


def time_small_files(url: str, disk: str, count: int) -> Iterator[tuple[str, Times]]:
    data = os.urandom(SMALL_FILE_BYTES)

    def write(place: object) -> None:
        for number in range(count):
            with fsspec.open(f"{place}/{number}", "wb") as file:
                file.write(data)

    def write_at_once(place: str) -> None:
        fsspec.filesystem("s3").pipe({f"{place}/{number}": data for number in range(count)})

    yield "local write", time_direct(disk, write)
    yield "ours", time_ours(url, write)
    yield "fsspec.open", time_direct(url, write)
    yield "fsspec's pipe", time_direct(url, write_at_once)


def time_once(time_all: Callable[..., Iterator[tuple[str, Times]]], url: str, size: int) -> dict[str, Times]:
    with tempfile.TemporaryDirectory() as disk:
        list(time_all(url, disk, 1))  # for the imports and the connections
        return dict(time_all(url, disk, size))


def save_layers(url: str, megabytes: int) -> str:
    import torch
    import torch.distributed.checkpoint as dcp

    state = {f"layer {number}": torch.rand(megabytes * 250_000 // TENSORS) for number in range(TENSORS)}
    checkpoints = Checkpoints(url, lambda folder: dcp.save(state, checkpoint_id=folder), every=None)
    checkpoints.save(1)
    checkpoints.finish()
    return checkpoints.latest_url


def load_each_second_layer(checkpoint: str, megabytes: int, *, has_our_reader: bool) -> None:
    import torch
    import torch.distributed.checkpoint as dcp

    state = {f"layer {number}": torch.empty(megabytes * 250_000 // TENSORS) for number in range(0, TENSORS, 2)}
    if has_our_reader:
        dcp.load(state, storage_reader=dcp_reader(checkpoint))
    else:
        dcp.load(state, checkpoint_id=checkpoint)


def measure_memory(url: str, megabytes: int) -> float:
    """Return by how many MB an upload and a download raise the peak memory of a process without torch."""

    def write(folder: Path) -> None:
        with (folder / "state").open("wb") as file:
            file.truncate(megabytes * 10**6)

    checkpoints = Checkpoints(url, write, every=None)
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    checkpoints.save(1)
    assert find_latest(url)
    return (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) * 1024 / 10**6


def be_quiet() -> None:
    warnings.simplefilter("ignore")  # dcp warns that there is no process group
    logging.disable(logging.INFO)


@contextmanager
def new_rank() -> Iterator[Callable[..., object]]:
    """Yield a function that makes a call in another process, so that the link does not compete for its GIL."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), be_quiet) as process:
        yield lambda *arguments, **options: process.submit(*arguments, **options).result()


def measure_saves(bucket: OwnBucket, time_all: Callable[..., object], size: int, runs: int) -> Figures:
    times = defaultdict(list)
    with new_rank() as call:
        for _ in range(runs):
            for variant, pair in call(time_once, time_all, bucket.url, size).items():
                times[variant].append(pair)
            bucket.files.rm(bucket.url, recursive=True)

    return {
        variant: {
            "pause, s": statistics.median(pause for pause, _ in pairs),
            "safe, s": statistics.median(safe for _, safe in pairs),
        }
        for variant, pairs in times.items()
    }


def measure_loads(bucket: OwnBucket, link: Link, megabytes: int) -> Figures:
    figures = {}
    with new_rank() as call:
        checkpoint = call(save_layers, bucket.url, megabytes)
        for variant, has_our_reader in (("dcp_reader", True), ("torch's reader", False)):
            before = link.bytes["down"]
            call(load_each_second_layer, checkpoint, megabytes, has_our_reader=has_our_reader)
            figures[variant] = {"fetched / share": (link.bytes["down"] - before) / (megabytes * 10**6 / 2)}

    with new_rank() as call:
        figures["ours, a transfer"] = {"memory, MB": call(measure_memory, f"{bucket.url}/memory", megabytes)}
    bucket.files.rm(bucket.url, recursive=True)
    return figures


def main() -> None:
    """Measure, and print a table or JSON."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--megabytes", type=int, nargs="+", default=[20, 200, 2000])
    parser.add_argument("--files", type=int, default=1000, help="how many small files a further save has")
    parser.add_argument("--rate", type=float, default=50, help="of the link, in MB/s")
    parser.add_argument("--runs", type=int, default=3, help="for each size below 1 GB; a larger one runs once")
    parser.add_argument("--json", action="store_true", help="print one JSON value instead of a table")
    arguments = parser.parse_args()

    results: dict[str, Figures] = {}
    with isolated_server() as server, closing(Link(server)) as link:
        bucket = OwnBucket(server)
        os.environ.update(link.variables)
        for megabytes in arguments.megabytes:
            link.rate = arguments.rate * 10**6
            runs = arguments.runs if megabytes < 1000 else 1
            results[f"{megabytes} MB"] = measure_saves(bucket, time_tensors, megabytes, runs)
            link.rate = None  # the following figures are no times
            results[f"{megabytes} MB"] |= measure_loads(bucket, link, megabytes)

        link.rate = arguments.rate * 10**6
        results[f"{arguments.files} files"] = measure_saves(bucket, time_small_files, arguments.files, arguments.runs)

    if arguments.json:
        print(json.dumps(results))
        return
    for size, figures in results.items():
        for variant, values in figures.items():
            print(f"{size:10} {variant:18}", "  ".join(f"{name}: {value:6.2f}" for name, value in values.items()))


if __name__ == "__main__":
    main()
