"""Healthy jobs that pause. In most, rank 0 works alone while rank 1 waits in a collective."""

import asyncio
import contextlib
import ctypes
import mmap
import multiprocessing
import os
import subprocess
import sys
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.utils.data import DataLoader

from benchmarks.support.standstills.kinds import healthy
from benchmarks.support.standstills.parts import (
    FOLDER,
    FOR_EVER,
    PAUSE,
    PLAN,
    PORT,
    RANK,
    Items,
    exec_and_join,
    get,
    pipeline,
    prepare_data,
    step,
    turns,
)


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
