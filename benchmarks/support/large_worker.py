"""A worker with the processes, threads, files and sockets of a real one. It only sleeps, and does not import torch.

Its arguments are the numbers of these four, and 1 if it ignores SIGTERM. After the file ``crashed`` has appeared, a
new worker only says that it has started.
"""

import ctypes
import os
import resource
import signal
import socket
import sys
import time
from pathlib import Path

LIFE = 600
"""Seconds after which each process ends, also if the benchmark was killed."""


def start_threads(count: int) -> None:
    """They are native, as most threads of torch, NCCL and CUDA."""
    libc = ctypes.CDLL(None)
    for _ in range(count):
        if libc.pthread_create(ctypes.byref(ctypes.c_ulong()), None, libc.sleep, LIFE):
            sys.exit("This system does not allow so many threads.")


def connect(count: int) -> list[socket.socket]:
    """Return so many sockets. They are connected in pairs."""
    sockets = []
    with socket.create_server(("127.0.0.1", 0)) as server:
        for _ in range(count // 2):
            sockets += [socket.create_connection(server.getsockname()), server.accept()[0]]
    return sockets


def main() -> None:
    """Take the shape, and sleep."""
    rank = os.environ["RANK"]
    if Path("crashed").exists():
        Path(f"again-{rank}").touch()
        time.sleep(LIFE)
        return

    loaders, threads, files, sockets, ignores_sigterm = map(int, sys.argv[1:])
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    for _ in range(files):
        os.open(__file__, os.O_RDONLY)
    _open_sockets = connect(sockets)

    for _ in range(loaders):  # they inherit all descriptors, as the processes of a DataLoader do
        if os.fork() == 0:
            time.sleep(LIFE)
            os._exit(0)
    start_threads(threads)
    if ignores_sigterm:  # as a worker with a handler does while it is blocked in NCCL
        signal.signal(signal.SIGTERM, signal.SIG_IGN)

    Path(f"pid-{rank}").write_text(str(os.getpid()))
    Path(f"ready-{rank}").touch()
    time.sleep(LIFE)


if __name__ == "__main__":
    main()
