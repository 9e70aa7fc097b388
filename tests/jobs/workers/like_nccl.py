"""A resumable training whose workers wait as NCCL's do, with a SIGTERM handler as Lightning's. It needs no torch.

A worker whose peer has gone waits for ever, and its handler cannot run meanwhile. Each step takes the same samples, and
adds their gradients as whole numbers. So the final model is the same for any number of workers, and any restarts.
"""

from __future__ import annotations

import json
import os
import random
import signal
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from progress import Progress, parser

WEIGHTS, BATCH, SCALE = 4, 12, 2**30
PIECES, PIECE = 20, 32 * 1024
"""The final model is written in place, in pieces: a save that is cut short leaves a damaged file."""


@contextmanager
def in_a_collective() -> Iterator[None]:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    try:
        yield
    except OSError, ValueError:
        time.sleep(3600)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


def connect(folder: Path, rank: int, world: int) -> list[socket.socket]:
    """Return rank 0's connections to all others, or another rank's to rank 0."""
    address = folder / f"port-{os.environ.get('RDZV_ROUND')}-{os.environ['MASTER_PORT']}"
    if rank == 0:
        with socket.create_server(("127.0.0.1", 0)) as server:
            write_whole(address, str(server.getsockname()[1]))
            return [server.accept()[0] for _ in range(world - 1)]
    while True:
        with suppress(OSError):
            return [socket.create_connection(("127.0.0.1", int(address.read_text())))]
        time.sleep(0.02)


def all_reduce(peers: list[socket.socket], rank: int, values: list[int]) -> list[int]:
    def receive(peer: socket.socket) -> list[int]:
        return json.loads(peer.recv(256, socket.MSG_WAITALL))

    if rank == 0:
        values = [sum(column) for column in zip(values, *map(receive, peers), strict=True)]
    for peer in peers:
        peer.sendall(json.dumps(values).encode().ljust(256))
    return values if rank == 0 else receive(peers[0])


def gradient(weights: list[float], step: int, samples: range) -> list[int]:
    total = [0] * WEIGHTS
    for sample in samples:
        lot = random.Random(step * BATCH + sample)
        inputs = [lot.gauss(0, 1) for _ in weights]
        error = sum((weight - index) * x for index, (weight, x) in enumerate(zip(weights, inputs, strict=True)))
        total = [so_far + round(error * x * SCALE) for so_far, x in zip(total, inputs, strict=True)]
    return total


def learn(weights: list[float], total: list[int]) -> list[float]:
    return [weight - 0.01 * part / SCALE / BATCH for weight, part in zip(weights, total, strict=True)]


def write_whole(path: Path, text: str) -> None:
    draft = path.with_suffix(f".{os.getpid()}")
    draft.write_text(text)
    draft.replace(path)


def main() -> None:
    options = parser()
    options.add_argument("--folder", type=Path, required=True, help="for the checkpoints, and the file `model`")
    options.add_argument("--save", type=float, default=1.0, help="seconds of rank 0's last save")
    options.add_argument("--linger", type=float, default=0.0, help="seconds that the other ranks need to exit")
    arguments, stopping = options.parse_args(), []
    signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))
    progress, rank, world = Progress(), int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    checkpoint = arguments.folder / "checkpoint"
    with in_a_collective():
        peers = connect(arguments.folder, rank, world)
        first, weights = json.loads(checkpoint.read_text()) if checkpoint.exists() else (0, [0.5] * WEIGHTS)
        all_reduce(peers, rank, [])  # all have read it
    for step in range(first, arguments.steps):
        with in_a_collective():
            total = all_reduce(peers, rank, gradient(weights, step, range(rank, BATCH, world)))
        weights = learn(weights, total)
        progress.say("step", step=step + 1)
        if rank == 0 and step % 10 == 9:
            write_whole(checkpoint, json.dumps([step + 1, weights]))
        if stopping:
            sys.exit()
        time.sleep(arguments.pace)
    progress.say("saves")
    if rank != 0:
        time.sleep(arguments.linger)
        return
    with (arguments.folder / "model").open("wb", buffering=0) as model:
        for _ in range(PIECES):
            model.write(json.dumps(weights).encode().ljust(PIECE))
            time.sleep(arguments.save / PIECES)


if __name__ == "__main__":
    main()
