"""Small jobs that stand still: hangs as people report them, and healthy pauses. None uses rdzv-core.

Each kind is a generator. It prepares itself and yields; then the job takes some steps, and the rest of the generator
stands still. After a restart, the program ends at once.
"""

import asyncio
import contextlib
import ctypes
import itertools
import json
import mmap
import multiprocessing
import os
import queue
import re
import socket
import subprocess
import sys
import threading
import time
import urllib.request
import zlib
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset

PLAN = json.loads(os.environ.get("VERDICTS_PLAN", "{}"))
FOLDER, PAUSE, PORT = Path(PLAN.get("folder", "")), PLAN.get("pause", 0), PLAN.get("port", 0)
RANK = int(os.environ.get("RANK", "0"))
FOR_EVER = 10**6


class Kind(NamedTuple):
    run: object
    hangs: bool
    late: int | None
    """The rank that the other one waits for. Any other host that is named is innocent."""
    is_silent: bool = False
    """A healthy wait that nothing tells from a hang."""
    is_fresh: bool = False
    """It needs an interpreter of its own. Others are forks, which cost less."""
    joins: bool = True
    needs_limit: bool = False
    """Only ``stall_timeout`` ends this hang. With one worker, it is only reported."""
    workers: int = 2


KINDS = {}


def kind(**facts):
    def add(run):
        KINDS[run.__name__.replace("_", "-")] = Kind(run, **facts)
        return run

    return add


def hang(late=None, **facts):
    return kind(hangs=True, late=late, **facts)


def healthy(late=0, **facts):
    return kind(hangs=False, late=late, **facts)


def step():
    dist.all_reduce(torch.ones(4))


def every(seconds, action):
    def repeat():
        while True:
            action()
            time.sleep(seconds)

    threading.Thread(target=repeat, daemon=True).start()


def get(path, data=None):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{PORT}/{path}", data) as answer:
        return answer.read()


def turns():
    """Yield until the pause is over."""
    end = time.monotonic() + PAUSE
    while time.monotonic() < end:
        yield


def deadlock():
    lock = threading.Lock()
    lock.acquire()
    lock.acquire()


class Items(Dataset):
    def __init__(self, fault=None, length=100):
        self.fault, self.length = fault, length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        if self.fault and index == 3:
            self.fault()
        return torch.ones(4)


def train_on(loader):
    for _ in loader:
        step()


def start_wandb():
    import wandb

    run = wandb.init(mode="offline", dir=FOLDER)
    run.log({"loss": 1.0})
    return run


def pipeline(layer):
    """Return a function that takes one step."""
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    stage = PipelineStage(layer, RANK, 2, torch.device("cpu"))
    schedule = Schedule1F1B(stage, 4, loss_fn=torch.nn.functional.mse_loss)
    return lambda: schedule.step(target=torch.ones(8, 4)) if RANK else schedule.step(torch.ones(8, 4))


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


@hang(late=1)
def loader_retries_for_ever():
    def retry():
        while True:
            with contextlib.suppress(OSError):
                return (FOLDER / "missing").read_bytes()
            time.sleep(0.01)

    yield
    train_on(DataLoader(Items(retry if RANK else None), num_workers=1))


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

    bar, board, steps = tqdm(total=100), SummaryWriter(FOLDER / f"board-{RANK}", flush_secs=2), itertools.count()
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


def exec_and_join():
    if "HAS_EXECUTED" not in os.environ:
        os.environ["HAS_EXECUTED"] = "1"
        (FOLDER / f"rank-{RANK}").unlink()
        os.execv(sys.executable, [sys.executable, __file__])
    dist.init_process_group("gloo")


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


def prepare_data(prepare):
    """As Lightning's trainer calls that hook."""
    from lightning.fabric.utilities.distributed import _InfiniteBarrier

    yield
    with _InfiniteBarrier():
        if not RANK:
            prepare()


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


# Healthy jobs. In most, rank 0 works alone while rank 1 waits in a collective


@healthy()
def compiles():
    yield
    for size, _ in enumerate(() if RANK else turns(), 2):
        torch.compiler.reset()
        torch.compile(lambda x: (x.sin() @ x).softmax(0))(torch.ones(size, size))


@healthy()
def generates():
    yield
    if not RANK:
        from transformers import GPT2Config, GPT2LMHeadModel

        model = GPT2LMHeadModel(GPT2Config(n_layer=1, n_head=1, n_embd=8, n_positions=10**4, vocab_size=16)).eval()
        model.register_forward_hook(lambda *_: time.sleep(0.2))  # the GPU's time
        model.generate(torch.ones(1, 1, dtype=torch.long), max_new_tokens=9000, max_time=PAUSE)


@healthy()
def many_requests():
    yield
    for _ in () if RANK else turns():
        get("after/0.5")


@healthy()
def requests_with_sleeps():
    yield
    end = time.monotonic() + PAUSE
    while not RANK and time.monotonic() < end:
        get("after/0")
        time.sleep(1)


@healthy()
def asyncio_requests():
    async def ask():
        reader, writer = await asyncio.open_connection("127.0.0.1", PORT)
        writer.write(b"GET /after/1 HTTP/1.0\r\n\r\n")
        await reader.read()
        writer.close()

    async def ask_twice():
        await asyncio.gather(ask(), ask())

    yield
    end = time.monotonic() + PAUSE
    while not RANK and time.monotonic() < end:
        asyncio.run(ask_twice())


@healthy()
def pool_requests():
    yield
    end = time.monotonic() + PAUSE
    with ThreadPoolExecutor(2) as pool:
        while not RANK and time.monotonic() < end:
            list(pool.map(get, ["after/1"] * 2))


@healthy(is_silent=True)
def one_long_request():
    yield
    if not RANK:
        get(f"after/{PAUSE}")


@healthy()
def uploads():
    """In one call, and as fast as the server reads."""
    yield
    if not RANK:
        get("upload", bytes(int(PAUSE * 2**20)))


@healthy()
def downloads_under_a_lock():
    """Rank 1 polls the lock meanwhile."""
    from filelock import FileLock

    lock = FileLock(FOLDER / "lock")
    with contextlib.nullcontext() if RANK else lock:
        yield
        if not RANK:
            get(f"download/{PAUSE}")
    with lock:
        pass


def start_child():
    lines = f"import time\nfor n in range({PAUSE:.0f}): print(n, flush=True); time.sleep(1)"
    return subprocess.Popen([sys.executable, "-S", "-c", lines])


@healthy()
def child_prints():
    yield
    if not RANK:
        start_child().wait()


@healthy()
def polled_child_prints():
    yield
    if not RANK:
        child = start_child()
        while child.poll() is None:
            time.sleep(1)


class SlowDisk(dcp.FileSystemWriter):
    def write_data(self, plan, planner):
        with (FOLDER / f"shard-{RANK}").open("wb", buffering=0) as file:
            for _ in () if RANK else turns():
                file.write(bytes(32 * 1024))
                time.sleep(0.2)
        return super().write_data(plan, planner)


def save_asynchronously(way):
    from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

    writer = SlowDisk(FOLDER / "checkpoint")
    dcp.async_save(
        {"w": torch.ones(4)}, storage_writer=writer, async_checkpointer_type=AsyncCheckpointerType(way)
    ).result()


@healthy()
def saves_in_a_thread():
    yield
    save_asynchronously("thread")


@healthy(is_fresh=True)
def saves_in_a_process():
    yield
    save_asynchronously("process")


@healthy()
def computes_then_saves():
    yield
    if not RANK:
        weights = torch.ones(200, 200)
        for _ in turns():
            weights = (weights @ weights).tanh()
            time.sleep(0.1)  # the GPU's time
        torch.save(weights, FOLDER / "weights.pt")


@healthy(late=None)
def pipeline_runs():
    """It has transfers, and no collective."""
    layer = torch.nn.Linear(4, 4)
    take_step = pipeline(layer)
    yield
    layer.register_forward_hook(lambda *_: time.sleep(0.2))
    for _ in range(int(PAUSE)):
        take_step()


@healthy(late=None)
def all_sleep():
    yield
    time.sleep(PAUSE)


@healthy(late=None)
def job_is_suspended():
    """The benchmark stops all its processes for the time of the pause."""
    yield
    for _ in range(50):
        time.sleep(0.2 * RANK)
        step()


@healthy()
def prepares_data():
    yield from prepare_data(lambda: get(f"download/{PAUSE}"))


@healthy()
def at_a_debugger():
    keyboard, person = os.pipe()
    os.dup2(keyboard, 0)
    yield
    threading.Timer(PAUSE, os.write, [person, b"continue\n"]).start()
    dist.breakpoint()


@healthy(is_silent=True)
def one_native_call():
    yield
    left = 0 if RANK else PAUSE
    while left:  # a signal ends the call early
        left = ctypes.CDLL(None).sleep(left)


@healthy(late=None)
def all_hold_the_gil():
    yield
    ctypes.PyDLL(None).sleep(PAUSE)


def keep_busy(library, *, has_pool):
    """Use the CPU in one native call, as ``scipy.linalg.sqrtm`` does. Its pool is older than the last collective.

    A thread spins on a lock that a child opens, so the call takes as long on any machine.
    """
    libc, shared = ctypes.CDLL(None), mmap.mmap(-1, 4)
    lock = ctypes.byref(ctypes.c_int.from_buffer(shared))
    libc.pthread_spin_init(lock, 1)
    libc.pthread_spin_lock(lock)
    pool = ctypes.c_ulong()
    if has_pool and not RANK:
        libc.pthread_create(ctypes.byref(pool), None, libc.pthread_spin_lock, lock)
    time.sleep(3)  # it builds its model
    yield
    if RANK:
        return
    if not os.fork():
        time.sleep(PAUSE)
        libc.pthread_spin_unlock(lock)
        os._exit(0)
    if has_pool:
        library.pthread_join(pool, None)
    else:
        library.pthread_spin_lock(lock)


@healthy()
def computes_in_one_call():
    yield from keep_busy(ctypes.CDLL(None), has_pool=False)


@healthy()
def computes_with_the_gil():
    yield from keep_busy(ctypes.PyDLL(None), has_pool=False)


@healthy()
def pool_computes_with_the_gil():
    yield from keep_busy(ctypes.PyDLL(None), has_pool=True)


@healthy(late=None)
def compresses_while_all_wait():
    def save():
        for _ in turns():
            zlib.compress(bytes(2**24))
        store.set("saved", "yes")

    store = dist.FileStore(str(FOLDER / "store"))
    yield
    if RANK:
        store.wait(["saved"])
    else:
        threading.Thread(target=save).start()


def poll_until_the_end():
    end = time.monotonic() + PAUSE
    while time.monotonic() < end:
        time.sleep(0.5)


@healthy()
def polls_for_rollouts():
    yield
    if not RANK:
        poll_until_the_end()


@healthy()
def waits_for_its_data():
    """From outside, this looks like ``poll_prints``. But the file comes."""
    yield
    if RANK:
        return
    threading.Timer(PAUSE, (FOLDER / "ready").touch).start()
    while not (FOLDER / "ready").exists():
        print("Waiting for the data set", flush=True)
        time.sleep(1)


@healthy(late=None)
def all_poll():
    yield
    poll_until_the_end()


@healthy()
def writes_shards():
    yield
    for number, _ in enumerate(() if RANK else turns()):
        time.sleep(1)  # the GPU's time
        (FOLDER / f"shard-{number}").write_text("answers")


@healthy()
def slow_generator():
    def samples(end):
        while time.monotonic() < end:
            time.sleep(1)
            yield

    yield
    if not RANK:
        list(samples(time.monotonic() + PAUSE))


@healthy()
def results_from_a_process():
    def produce():
        begin.wait()
        for _ in turns():
            time.sleep(1)
            results.put(True)
        results.put(False)

    context = multiprocessing.get_context("fork")
    results, begin = context.Queue(), context.Event()
    if not RANK:
        context.Process(target=produce).start()
        time.sleep(3)  # a new child would count as work by itself
    yield
    begin.set()
    while not RANK and results.get(timeout=FOR_EVER):
        pass


@healthy(joins=False, workers=1)
def one_worker_with_a_loader():
    yield
    for _ in DataLoader(Items(length=PAUSE), num_workers=1):
        time.sleep(1)
    dist.init_process_group("gloo")


def train_beyond_the_limit():
    for _ in range(PLAN["limit"] + 5):
        time.sleep(1)
        step()


@healthy(late=None, joins=False, is_fresh=True)
def trains_after_exec():
    exec_and_join()
    yield
    train_beyond_the_limit()


@healthy(late=None, joins=False)
def backend_counts_nothing():
    from torch.testing._internal.distributed.fake_pg import FakeStore

    dist.init_process_group("fake", store=FakeStore(), rank=RANK, world_size=2)
    yield
    train_beyond_the_limit()


def main():
    chosen, began = KINDS[PLAN["kind"]], FOLDER / f"rank-{RANK}"
    if began.exists():
        return
    began.write_text(os.environ["RDZV_TEST_NODE"])
    if chosen.joins:
        dist.init_process_group("gloo")
    rest = chosen.run()
    next(rest)
    for _ in range(3 * chosen.joins):
        step()
    (FOLDER / "stands-still").touch()
    next(rest, None)
    step()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
