"""Small jobs on ``Checkpoints``, and folders as earlier jobs have left them."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

from rdzv_core.worker.checkpoints import Checkpoints
from rdzv_training.checkpoints import saver
from rdzv_training.checkpoints.ranks import Ranks


class Job:
    """One start of a script whose state is its step. Each save ends with ``during``, and returns its result."""

    def __init__(self, root, during=lambda _: None, **options):
        self.during = during
        self.checkpoints = Checkpoints(root, self.write, **{"every": 10, **options})
        self.step = int((self.checkpoints.latest / "state").read_text()) if self.checkpoints.latest else 0

    def write(self, folder):
        (folder / "state").write_text(str(self.step))
        return self.during(folder)

    def train(self, up_to):
        while self.step < up_to:
            self.step += 1
            self.checkpoints.after_step(self.step)
        return self

    def finish(self):
        self.checkpoints.finish()
        return self.checkpoints.latest


def steps_in(root):
    return sorted(int(path.read_text()) for path in root.glob("*/state"))


def create(root, paths):
    """Create empty files, and folders if a path ends with a slash."""
    for text in paths.split():
        path = root / text
        path.parent.mkdir(parents=True, exist_ok=True)
        if text.endswith("/"):
            path.mkdir()
        else:
            path.touch()


def on_ranks(world, function):
    """Call ``function(rank)`` in a thread for each rank. Return their futures, which are done."""
    own = threading.local()
    barrier = threading.Barrier(world, timeout=60)
    votes = [None] * world

    class ThreadRanks(Ranks):
        def __init__(self):
            self.rank, self.world = own.rank, world
            self._device = "cpu"

        def _all_reduce_max(self, numbers):
            votes[self.rank] = numbers
            barrier.wait()
            highest = [max(column) for column in zip(*votes, strict=True)]
            barrier.wait()
            return highest

    def run(rank):
        own.rank = rank
        return function(rank)

    with patch.object(saver, "Ranks", ThreadRanks), ThreadPoolExecutor(world) as threads:
        return [threads.submit(run, rank) for rank in range(world)]
