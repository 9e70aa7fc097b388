"""What the ranks' random generators add to a save on rank 0: fetched in bulk, and one by one.

    python -m benchmarks.overhead.generators [--ranks 1000] [--runs 9] [--json]

A TCPStore runs in another process on this machine, behind a PrefixStore. All ranks have different states, and have sent
them before the clock starts. Rank 0 reads its own generators, fetches the others, and pickles all with ``torch.save``.
The variants take turns, and each figure is a median.
"""

from __future__ import annotations

import argparse
import io
import json
import random
import statistics
import subprocess
import sys
import time

import torch
import torch.distributed as dist

from rdzv_training.state.generators import read_generators
from rdzv_training.trainers.exchange import Exchange

CPU = torch.device("cpu")
SERVER = """
import sys, torch.distributed as dist
store = dist.TCPStore("127.0.0.1", 0, is_master=True)
print(store.port, flush=True)
sys.stdin.read()
"""


class OneByOne:
    """A store that fetches each key with a request of its own."""

    def __init__(self, store: dist.Store) -> None:
        self._store = store

    def __getattr__(self, name: str) -> object:
        return getattr(self._store, name)

    def multi_get(self, keys: list[str]) -> list[bytes]:
        """Return the values of the keys."""
        return [self._store.get(key) for key in keys]


def state_of(rank: int) -> str:
    """Return the generators of a process that is seeded with its rank."""
    random.setstate(random.Random(rank).getstate())
    torch.manual_seed(rank)
    return read_generators(CPU)


def time_save(store: dist.Store | OneByOne, states: list[str]) -> float:
    """Return the milliseconds that rank 0 spends on the generators in one save."""
    first, *others = (Exchange(store, "generators", rank, len(states)) for rank in range(len(states)))
    for exchange, state in zip(others, states[1:], strict=True):
        exchange.gather(state, step=1)
    store.num_keys()  # returns when the server has read all that was sent

    began = time.perf_counter()
    gathered = first.gather(read_generators(CPU), step=1)
    torch.save(gathered, io.BytesIO())
    took = time.perf_counter() - began

    if gathered is None or gathered[1:] != states[1:]:
        sys.exit("Rank 0 has not received the states that were sent.")
    return 1000 * took


def main() -> None:
    """Measure, and print a table or JSON."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--ranks", type=int, default=1000)
    parser.add_argument("--runs", type=int, default=9)
    parser.add_argument("--json", action="store_true", help="print one JSON value instead of a table")
    arguments = parser.parse_args()
    states = [state_of(rank) for rank in range(arguments.ranks)]

    with subprocess.Popen([sys.executable, "-c", SERVER], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        store = dist.PrefixStore("job", dist.TCPStore("127.0.0.1", int(server.stdout.readline())))
        variants = {"in bulk": store, "one by one": OneByOne(store)}
        taken: dict[str, list[float]] = {name: [] for name in variants}
        for _ in range(arguments.runs):
            for name, variant in variants.items():
                taken[name].append(time_save(variant, states))

    medians = {name: statistics.median(times) for name, times in taken.items()}
    if arguments.json:
        print(json.dumps(medians))
        return
    print(f"{arguments.ranks:,} ranks add {sum(map(len, states)) / 1e6:.1f} MB to a checkpoint")
    for name, median in medians.items():
        print(f"{name:10} {median:7.1f} ms (median of {arguments.runs}, at most {max(taken[name]):.1f})")
    print(f"in bulk takes {medians['in bulk'] / medians['one by one']:.2f} times as long as one by one")


if __name__ == "__main__":
    main()
