"""A program that knows nothing of rdzv-core. In the first round, the last rank does what its arguments name.

Each of these lasts until a file of its name exists in ``--folder``. The other ranks wait for it meanwhile.
"""

import argparse
import ctypes
import hashlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

SPINS = "import os, sys\nwhile not os.path.exists(sys.argv[1]): pass"


# --- hangs ---------------------------------------------------------------------------------------------------


def sleeps(_):
    time.sleep(3600)


def stops(_):
    os.kill(os.getpid(), signal.SIGSTOP)


def keeps_the_lock(_):
    mutex = ctypes.create_string_buffer(64)
    for _ in range(2):
        ctypes.PyDLL(None).pthread_mutex_lock(mutex)


def spins_like_cuda(_):
    lock = ctypes.c_int()
    ctypes.CDLL(None).pthread_spin_init(ctypes.byref(lock), 0)
    for _ in range(2):
        ctypes.CDLL(None).pthread_spin_lock(ctypes.byref(lock))


def logs_in_a_thread(end):
    def log():
        with open(f"{end}.log", "w", buffering=1) as file:
            while not time.sleep(0.1):
                print(time.ctime(), "alive", file=file)

    threading.Thread(target=log, daemon=True).start()
    time.sleep(3600)


class Blocked(torch.utils.data.IterableDataset):
    def __iter__(self):
        time.sleep(3600)


def waits_for_its_loader(_):
    next(iter(torch.utils.data.DataLoader(Blocked(), num_workers=1)))


def waits_for_its_forked_loader(_):
    next(iter(torch.utils.data.DataLoader(Blocked(), num_workers=1, multiprocessing_context="fork")))


# --- work ----------------------------------------------------------------------------------------------------


def polls(end):
    while not os.path.exists(end):
        time.sleep(0.2)


def evaluates(end):
    """It is always in the same line, and needs no CPU time: a GPU would do the work."""
    for _ in iter(end.exists, True):
        time.sleep(0.2)


def calls_functions(end):
    def batch():
        time.sleep(0.2)

    while not os.path.exists(end):
        batch()


def computes(end):
    matrix = torch.eye(200)
    while not os.path.exists(end):
        matrix = matrix @ matrix


def saves_slowly(end):
    with open(f"{end}.pt", "wb", buffering=0) as file:
        while not os.path.exists(end):
            file.write(b"x")
            time.sleep(0.2)


def downloads(end):
    def serve():
        with server.accept()[0] as connection:
            while not os.path.exists(end):
                connection.sendall(bytes(20_000))
                time.sleep(0.2)

    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        threading.Thread(target=serve).start()
        while client.recv(2**16):
            pass


def reads_in_a_thread(end):
    def read():
        while not os.path.exists(end):
            Path(torch.__file__).read_bytes()
            time.sleep(0.2)

    _wait_for_thread(read)


def computes_in_a_thread(end):
    def compute():
        while not os.path.exists(end):
            hashlib.pbkdf2_hmac("sha256", b"a", b"b", 100_000)

    _wait_for_thread(compute)


def runs_a_child(end):
    subprocess.run([sys.executable, "-c", SPINS, end], check=True)


def _wait_for_thread(work):
    thread = threading.Thread(target=work)
    thread.start()
    thread.join()


# --- how the others wait -------------------------------------------------------------------------------------


def wait_as_gloo():
    dist.all_reduce(torch.ones(1))


def wait_as_nccl():
    """The collective returns at once. The wait comes later, in a line that does not show it."""
    result = type("Result", (), {"__bool__": staticmethod(dist.all_reduce(torch.ones(1), async_op=True).wait)})()
    if result:
        pass


def wait_in_a_chain():
    """Rank 0 waits for rank 1, which waits for rank 2. So rank 1 is behind too."""
    for group in reversed(CHAIN):
        if group != dist.GroupMember.NON_GROUP_MEMBER:
            dist.all_reduce(torch.ones(1), group=group)


def wait_for_a_message():
    """Rank 0 waits for rank 1, which waits in a call that no flight recorder shows."""
    if dist.get_rank() > 0:
        (dist.recv if dist.get_rank() == 1 else dist.send)(torch.ones(1), 3 - dist.get_rank())
    wait_as_gloo()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("deeds", nargs="*")
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--wait", default="wait_as_nccl")
    parser.add_argument("--steps", type=int, default=3, help="before the first deed")
    parser.add_argument("--lingers", type=float, default=0, help="seconds that all but the last rank need to exit")
    arguments = parser.parse_args()
    dist.init_process_group("gloo")
    CHAIN = [dist.new_group([rank, rank + 1]) for rank in range(dist.get_world_size() - 1)]
    for _ in range(arguments.steps):
        # The small one is complete first, which torch's status shows like one that is pending.
        for work in [dist.all_reduce(torch.ones(size), async_op=True) for size in (2_000_000, 1)]:
            work.wait()
    for deed in arguments.deeds:
        if os.environ["RDZV_ROUND"] == "1" and dist.get_rank() == dist.get_world_size() - 1:
            globals()[deed](arguments.folder / deed)
        globals()[arguments.wait]()
    dist.barrier()
    time.sleep(arguments.lingers * (dist.get_rank() < dist.get_world_size() - 1))
    dist.destroy_process_group()
