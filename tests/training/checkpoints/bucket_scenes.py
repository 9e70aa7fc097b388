"""Scripts that need a process of their own: ``python -m tests.training.checkpoints.bucket_scenes NAME URL``."""

from __future__ import annotations

import resource
import sys
import threading
from concurrent.futures import Future
from pathlib import Path

from rdzv_core.worker.checkpoints import Checkpoints, dcp_reader, find_latest


def save_3_megabytes(url):
    Checkpoints(url, lambda folder: (folder / "weights").write_bytes(bytes(3 * 10**6)), every=None).save(20)


def load(url):
    find_latest(url)


def begin_save(url):
    """Return a job whose first upload begins when the returned future is done."""
    writing = Future()

    def write(folder):
        (folder / "state").write_text("1")
        return writing

    checkpoints = Checkpoints(url, write, every=1)
    checkpoints.after_step(1)
    return checkpoints, writing


def exit_during_a_save(url):
    _, writing = begin_save(url)
    threading._register_atexit(threading.Timer(1, writing.set_result, [None]).start)  # well within Python's exit
    sys.exit("the script has failed")


def fork_during_a_save(url):
    from torch.utils.data import DataLoader

    checkpoints, writing = begin_save(url)
    batches = iter(DataLoader(range(4), num_workers=2, multiprocessing_context="fork"))
    processes = list(batches._workers)

    # At its end, a loader waits a few seconds for each process, and then sends SIGTERM. This wait has no such limit.
    batches._workers_done_event.set()
    for queue, process in zip(batches._index_queues, processes, strict=True):
        queue.put(None)
        process.join(120)
    print("exit statuses", [process.exitcode for process in processes])

    writing.set_result(None)
    checkpoints.finish()


def load_a_quarter_of_8_megabytes(url):
    import torch
    import torch.distributed.checkpoint as dcp

    saved = {f"layer {number}": torch.rand(125_000) for number in range(16)}
    checkpoints = Checkpoints(url, lambda folder: dcp.save(saved, checkpoint_id=folder), every=None)
    checkpoints.save(1)

    loaded = {name: torch.zeros(125_000) for name in list(saved)[::4]}
    dcp.load(loaded, storage_reader=dcp_reader(checkpoints.latest_url))
    assert all(torch.equal(loaded[name], saved[name]) for name in loaded)


def read_peak_megabytes():
    """Unlike ``ru_maxrss``, this does not begin at the peak of the parent process."""
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) * 1024 // 10**6


def print_memory_of_700_megabytes_up_and_down(url):
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))  # adlfs derives its concurrency from this

    def write(folder):
        with (folder / "weights").open("wb") as file:
            file.truncate(700 * 10**6)

    checkpoints = Checkpoints(url, write, every=None)
    before = read_peak_megabytes()
    checkpoints.save(1)
    assert (checkpoints.latest / "weights").stat().st_size == 700 * 10**6
    print(read_peak_megabytes() - before)


def print_memory_of_a_sharded_load(url):
    import torch
    import torch.distributed.checkpoint as dcp

    state = {f"layer {number}": torch.ones(8 * 10**6) for number in range(30)}
    checkpoints = Checkpoints(url, lambda folder: dcp.save(state, checkpoint_id=folder), every=None)
    checkpoints.save(1)
    reader = dcp_reader(checkpoints.latest_url)

    Path("/proc/self/clear_refs").write_text("5")  # forget the peak of the save
    before = read_peak_megabytes()
    dcp.load(state, storage_reader=reader)
    print(read_peak_megabytes() - before)


if __name__ == "__main__":
    globals()[sys.argv[1]](sys.argv[2])
