"""Jobs that hang, as people report them."""

import asyncio
import contextlib
import ctypes
import itertools
import os
import queue
import re
import socket
import subprocess
import sys
import threading
import time
from datetime import timedelta
from unittest import mock

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from benchmarks.support.standstills.kinds import hang
from benchmarks.support.standstills.parts import (
    FOLDER,
    FOR_EVER,
    PAUSE,
    RANK,
    Items,
    deadlock,
    every,
    exec_and_join,
    get,
    pipeline,
    prepare_data,
    start_wandb,
    step,
    train_on,
)

# Hangs while data is loaded


@hang(late=1)
def one_loader_stops():
    yield
    train_on(DataLoader(Items(deadlock if RANK else None), num_workers=1))


@hang(late=1)
def pinned_loader_stops():
    """The thread that pins is real, but it has no GPU to pin for."""
    yield
    with (
        mock.patch.multiple(torch.accelerator, is_available=lambda: True, current_device_index=lambda: 0),
        mock.patch.multiple(torch.accelerator, set_device_index=id, current_accelerator=lambda: torch.device("cuda")),
        mock.patch.object(torch.Tensor, "pin_memory", lambda tensor, *_: tensor),
    ):
        train_on(DataLoader(Items(deadlock if RANK else None), num_workers=1, pin_memory=True, persistent_workers=True))


def retry_reading():
    while True:
        with contextlib.suppress(OSError):
            return (FOLDER / "missing").read_bytes()
        time.sleep(0.01)


@hang(late=1)
def loader_retries_for_ever():
    yield
    train_on(DataLoader(Items(retry_reading if RANK else None), num_workers=1))


@hang()
def all_loaders_stop():
    yield
    train_on(DataLoader(Items(deadlock), num_workers=1))


@hang(late=1)
def torchdata_loader_stops():
    from torchdata.stateful_dataloader import StatefulDataLoader

    yield
    train_on(StatefulDataLoader(Items(deadlock if RANK else None), num_workers=1))


@hang(late=1, needs_limit=True)
def generator_polls_its_queue():
    def batches(source):
        while True:
            try:
                yield source.get(timeout=1)
            except queue.Empty:
                continue

    yield
    train_on(batches(queue.Queue()) if RANK else range(1))


# Hangs of ranks that disagree


@hang()
def uneven_inputs():
    model = DistributedDataParallel(torch.nn.Linear(4, 4))
    last = dist.new_group()  # in one group, gloo would notice the mismatch and abort. NCCL does not
    yield
    for _ in range(4 + RANK):
        model(torch.ones(4)).sum().backward()
    dist.barrier(last)


@hang(late=1, is_fresh=True)
def rank_leaves_early():
    """A child keeps its sockets open, because NCCL would not notice that they close."""
    yield
    if RANK:
        if not os.fork():
            os.setsid()
            time.sleep(FOR_EVER)
        os._exit(0)


@hang()
def rank_sits_in_destroy():
    """As NCCL does, the group's shutdown waits in a native call for the other ranks."""
    store = dist.distributed_c10d._get_default_store()

    def shutdown(_):
        store.wait(["all have shut down"])

    yield
    if RANK:
        with mock.patch.object(dist.ProcessGroup, "shutdown", shutdown):
            dist.destroy_process_group()


@hang()
def barrier_on_rank_0():
    group = dist.new_group()
    yield
    if not RANK:
        dist.barrier(group)


@hang()
def new_group_on_one_rank():
    yield
    if RANK:
        dist.new_group()


@hang(late=1, is_fresh=True, joins=False)
def rank_misses_init():
    yield
    if RANK:
        deadlock()
    dist.init_process_group("gloo")


@hang()
def store_key_never_comes():
    yield
    dist.distributed_c10d._get_default_store().wait(["ready"])


@hang()
def both_receive_first():
    yield
    dist.recv(torch.ones(4), 1 - RANK)


@hang()
def batched_transfers_cross():
    yield
    for request in dist.batch_isend_irecv([dist.P2POp(dist.irecv, torch.ones(4), 1 - RANK)]):
        request.wait()


@hang(late=1)
def rank_misses_monitored_barrier():
    yield
    if RANK:
        deadlock()
    dist.monitored_barrier(timeout=timedelta(hours=1))


@hang(late=0)
def pipeline_stage_stops():
    layer = torch.nn.Linear(4, 4)
    take_step = pipeline(layer)
    take_step()
    yield
    if not RANK:
        layer.register_forward_hook(lambda *_: deadlock())
    take_step()


@hang(late=1, is_fresh=True, needs_limit=True)
def rank_never_exits():
    yield
    if RANK:
        threading.Thread(target=deadlock).start()


# Hangs in locks and polls


def wait_for_build():
    from torch.utils.file_baton import FileBaton

    (FOLDER / "lock").touch()
    FileBaton(str(FOLDER / "lock")).wait()


@hang(late=1, needs_limit=True)
def stale_build_lock():
    yield
    if RANK:
        wait_for_build()


@hang(needs_limit=True)
def stale_build_lock_on_all():
    yield
    wait_for_build()


def wait_for_lock(make_lock):
    """Rank 0 keeps the lock while it waits for rank 1."""
    with contextlib.nullcontext() if RANK else make_lock(FOLDER / "lock"):
        yield
        with make_lock(FOLDER / "lock") if RANK else contextlib.nullcontext():
            step()


@hang(late=1, needs_limit=True)
def file_lock():
    from filelock import FileLock

    yield from wait_for_lock(FileLock)


@hang(late=1, needs_limit=True)
def hub_lock():
    from huggingface_hub.utils import WeakFileLock

    yield from wait_for_lock(WeakFileLock)


@hang(late=1, needs_limit=True)
def poll_prints():
    yield
    while RANK and not (FOLDER / "ready").exists():
        print("Waiting for the data set", flush=True)
        time.sleep(1)


@hang(late=1, needs_limit=True)
def poll_reads_a_flag():
    (flag := FOLDER / f"flag-{RANK}").write_text("busy")
    yield
    while RANK and flag.read_text() != "ready":
        time.sleep(0.5)


# Hangs in calls that do not return


@hang(late=1, needs_limit=True)
def computation_keeps_the_gil():
    yield
    if RANK:
        re.match(r"(a+)+$", "a" * 64 + "b")


@hang(late=1)
def server_never_answers():
    yield
    if RANK:
        get(f"after/{FOR_EVER}")


@hang(late=1, needs_limit=True)
def retries_are_refused():
    yield
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        while RANK:
            try:
                socket.create_connection(closed.getsockname())
            except OSError:
                time.sleep(1)


@hang(late=1, needs_limit=True)
def retries_get_errors():
    yield
    while RANK:
        try:
            get("unavailable")
        except OSError:
            time.sleep(1)


@hang(late=1)
def source_on_dead_mount():
    """Whoever opens a named pipe blocks, as on a dead file server."""
    yield
    if RANK:
        os.mkfifo(FOLDER / "model.py")
        exec(compile("time.sleep(FOR_EVER)", FOLDER / "model.py", "exec"))


# Hangs beside something that goes on


@hang(late=0)
def beside_heartbeat_and_logs():
    from torch.utils.tensorboard import SummaryWriter
    from tqdm import tqdm

    bar = tqdm(total=100)
    board = SummaryWriter(FOLDER / f"board-{RANK}", flush_secs=2)
    steps = itertools.count()
    every(1, lambda: get("after/0"))
    every(1, lambda: (bar.refresh(), board.add_scalar("memory", 1, next(steps)), print("alive", flush=True)))
    yield
    if not RANK:
        deadlock()


@hang(late=0)
def beside_monitor_program():
    """As for nvidia-smi."""
    every(5, lambda: subprocess.run([sys.executable, "-S", "-c", "print(0)"], capture_output=True, check=True))
    yield
    if not RANK:
        deadlock()


@hang(late=0)
def beside_psutil():
    import psutil

    every(2, lambda: psutil.Process().children(recursive=True))
    yield
    if not RANK:
        deadlock()


@hang(late=0)
def beside_wandb():
    if not RANK:
        start_wandb()
    yield
    if not RANK:
        deadlock()


@hang(late=0, needs_limit=True)
def build_lock_beside_wandb():
    """wandb starts after the last collective."""
    yield
    if not RANK:
        start_wandb()
        wait_for_build()


# Hangs that are hard to see


@hang(late=0, joins=False, workers=1, needs_limit=True)
def one_worker_beside_its_loader():
    yield
    for _ in DataLoader(Items(), num_workers=1):
        deadlock()


@hang(late=0, joins=False, workers=1)
def loader_of_one_worker_stops():
    yield
    list(DataLoader(Items(deadlock), num_workers=1))


@hang(late=1, joins=False)
def misses_init_beside_a_child():
    with subprocess.Popen([sys.executable, "-S", "-c", "input()"], stdin=subprocess.PIPE):
        yield from rank_misses_init()


@hang(needs_limit=True)
def after_long_work():
    yield
    for _ in range(int(PAUSE)):
        time.sleep(0.4)
    (FOLDER / "stands-still").touch()  # only a report after this counts
    deadlock()


@hang(late=1, joins=False, is_fresh=True)
def after_exec():
    exec_and_join()
    yield
    if RANK:
        deadlock()


@hang(late=1)
def waiter_holds_the_gil():
    time.sleep(2)  # it builds its model
    yield
    if RANK:
        deadlock()
    dist.all_reduce(torch.ones(4), async_op=True)
    while True:
        ctypes.PyDLL(None).sleep(FOR_EVER)


@hang(late=0)
def prepare_data_stops():
    yield from prepare_data(deadlock)


@hang(late=0, needs_limit=True)
def map_deadlocks():
    if not RANK:
        import datasets
        import pyarrow as pa

        # dill cannot pickle the tables of each pyarrow, but it can pickle a path.
        table, path = pa.table({"x": [1, 2]}), str(FOLDER / "rows.arrow")
        with pa.ipc.new_stream(path, table.schema) as file:
            file.write(table)
    yield
    if not RANK:
        datasets.Dataset.from_file(path).map(lambda _: time.sleep(FOR_EVER), num_proc=2)


@hang(late=0, needs_limit=True)
def asyncio_polls():
    async def poll():
        task = asyncio.create_task(asyncio.Event().wait())
        while not task.done():
            await asyncio.sleep(0.5)

    yield
    if not RANK:
        asyncio.run(poll())
