"""The training of ``like_nccl.py`` as a script that resumes only with ``--resume``.

Rank 0 saves after each tenth step, and at SIGTERM or SIGUSR1.
A file ``crash-STEP`` in the working directory lets the last rank raise an exception in that step, once.
While a file ``hold-STEP`` exists, the workers wait after that step.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
import time
from pathlib import Path

from like_nccl import BATCH, WEIGHTS, all_reduce, connect, gradient, in_a_collective, learn, write_whole
from progress import Progress

STEPS = 60


def main() -> None:
    options = argparse.ArgumentParser()
    options.add_argument("--output", type=Path, default=Path())
    options.add_argument("--resume", type=Path)
    arguments = options.parse_args()
    rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    checkpoint = arguments.output / "last.pt"

    signals = []
    for number in (signal.SIGTERM, signal.SIGUSR1):
        signal.signal(number, lambda received, _: signals.append(received))

    done, weights = json.loads(arguments.resume.read_text()) if arguments.resume else (0, [0.5] * WEIGHTS)
    progress = Progress()
    progress.say("loaded", step=done)
    with in_a_collective():
        peers = connect(Path(), rank, world)

    for step in range(done + 1, STEPS + 1):
        if rank == world - 1 and Path(f"crash-{step}").exists():
            Path(f"crash-{step}").unlink()
            raise RuntimeError(f"a crash in step {step}")

        with in_a_collective():
            total = all_reduce(peers, rank, gradient(weights, step, range(rank, BATCH, world)))
        weights = learn(weights, total)

        progress.say("step", step=step)
        while Path(f"hold-{step}").exists() and not signals:
            time.sleep(0.02)

        if rank == 0 and (step % 10 == 0 or signals):
            write_whole(checkpoint, json.dumps([step, weights]))
        if signals:
            sys.exit()


if __name__ == "__main__":
    main()
