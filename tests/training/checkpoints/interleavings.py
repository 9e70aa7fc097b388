"""Runs ``Checkpoints`` on a real folder, and freezes or kills its ranks before any file operation or collective.

    python -m tests.training.checkpoints.interleavings [--first 0] [--seeds 1000] [--plant NAME]

Each seed has two or three starts of a job. Either a new start *replaces* the earlier ones, whose ranks then pass no
further collective, or the starts are *twins*, which all stay complete. Ranks are threads. There are no caches.
In odd seeds the folder counts as a FUSE mount, so it gets probes.

It is a program of its own, because an audit hook cannot be removed. It exits at the first broken promise.
"""

from __future__ import annotations

import argparse
import itertools
import logging
import os
import random
import shutil
import sys
import tempfile
from collections import Counter, defaultdict
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from rdzv_core.worker.checkpoints import Checkpoints
from rdzv_training.checkpoints import background, checks, deleting, keeper, layout, ranks, saver, syncing
from rdzv_training.folders import mounts
from tests.training.checkpoints.turns import Actor, Killed, current

STEPS_IN_A_START = 3
READS = {"os.listdir", "os.scandir"}
CHANGES = {"open", "os.mkdir", "os.remove", "os.rmdir"}
NOT_OURS = ("step-000000001", "step-000000001-0000000000000001-best", "step-000000099-0000000000000001")
"""A killed save of the old recipe, a user's copy, and a copy that still arrives."""


class Start:
    def __init__(self, run, world):
        self.run = run
        self.number = len(run.starts)
        self.every = run.dice.choice([1, 2])
        self.saves_in_background = run.dice.random() < 0.5
        self.clock_error = run.dice.randrange(-(10**12), 10**12)
        self.lowest_step = run.newest_step
        """To resume from."""
        self.is_replaced = False
        self.votes = defaultdict(list)
        self.resumed_from = set()
        self.ranks = [Rank(self, number, world) for number in range(world)]


class Rank(ranks.Ranks):
    def __init__(self, start, rank, world):
        self.start, self.rank, self.world = start, rank, world
        self._device = "cpu"
        self.is_dead = False
        self._collectives = itertools.count()
        self.training = self.spawn(self._train)

    def spawn(self, function, *arguments):
        actor = Actor(self, partial(function, *arguments), self.start.run.dice.random())
        self.start.run.actors.append(actor)
        return actor.future

    def _train(self):
        def save(folder):
            if self.start.saves_in_background:
                return self.spawn(self._write, folder, checkpoints.step)
            return self._write(folder, checkpoints.step)

        checkpoints = Checkpoints(self.start.run.root, save, every=self.start.every, keep=self.start.run.keep)
        self.start.resumed_from.add(checkpoints.latest_url)
        assert len(self.start.resumed_from) == 1, "the ranks resume from different checkpoints"
        assert checkpoints.step >= self.start.lowest_step, "a start resumes too early"
        if checkpoints.latest:
            (checkpoints.latest / "part-0").read_text()

        for _ in range(STEPS_IN_A_START):
            self.barrier()  # the step's own collective
            checkpoints.after_step(checkpoints.step + 1)
        checkpoints.finish()

    def _write(self, folder, step):
        folder.mkdir(exist_ok=True)  # as most libraries do
        (folder / f"part-{self.rank}").write_text("half")
        (folder / f"part-{self.rank}").write_text(f"step {step} of {self.world} ranks, start {self.start.number}")

    def _all_reduce_max(self, numbers):
        assert current.actor.future is self.training, "a thread runs a collective"
        votes = self.start.votes[next(self._collectives)]
        if not self.start.is_replaced:
            votes.append(numbers)
        current.actor.pause(until=lambda: len(votes) == self.world)
        return [max(column) for column in zip(*votes, strict=True)]


class Run:
    def __init__(self, seed, root, counts):
        self.dice, self.root, self.counts = random.Random(seed), root, counts
        self.is_fuse = seed % 2 == 1
        self.has_twins = self.dice.random() < 0.5
        self.keep = self.dice.choice([1, 1, 2])
        self.starts, self.actors = [], []
        self.newest_step = 0
        self.clock = itertools.count(1_800_000_000 * 10**9, 1000)
        self.may_have_changed = False
        for name in NOT_OURS:
            (root / name).mkdir()

    def play(self):
        starts = self.dice.choice([2, 3])
        chance_to_freeze = self.dice.choice([0.01, 0.05, 0.2])
        while True:
            ready = [actor for actor in self.actors if actor.is_ready()]
            if len(self.starts) < starts and (not ready or self.dice.random() < 0.015):
                self._start_again()
            elif ready:
                self._give_turn(max(ready, key=lambda actor: actor.priority), chance_to_freeze)
            else:
                break
        self._check_end()

        for actor in self.actors:
            actor.rank.is_dead = True
            if not actor.has_ended:
                actor.run_one_turn()

    def _start_again(self):
        for start in self.starts:
            start.is_replaced = not self.has_twins
            for rank in start.ranks:
                if self.dice.random() < 0.2:
                    rank.is_dead = True
                    self.counts["kills"] += 1
        self.starts.append(Start(self, world=self.dice.choice([1, 2, 2, 3])))

    def _give_turn(self, actor, chance_to_freeze):
        if self.dice.random() < chance_to_freeze:
            actor.priority = self.dice.random() * min(other.priority for other in self.actors)
            self.counts["freezes"] += 1

        self.may_have_changed = False
        actor.run_one_turn()
        if self.may_have_changed:
            self._check_folder()

    def read_complete(self):
        """Return the parts of each checkpoint that must be whole."""
        complete = [name for name in layout.list_names(self.root) if layout.is_complete(self.root, name)]
        return {name: [path.read_text() for path in (self.root / str(name)).glob("part-*")] for name in complete}

    def has_foreign_entries(self):
        return all((self.root / name).exists() for name in NOT_OURS)

    def _check_folder(self):
        complete = self.read_complete()
        for name, parts in complete.items():
            is_whole = len(set(parts)) == 1 and parts[0].startswith(f"step {name.step} of {len(parts)} ranks")
            assert is_whole, f"a complete checkpoint is damaged: {parts}"

        step = max((name.step for name in complete), default=0)
        assert step >= self.newest_step, f"the newest step falls from {self.newest_step} to {step}"
        self.counts["saved steps"] += step > self.newest_step
        self.newest_step = step

    def _check_end(self):
        assert self.has_foreign_entries(), "a foreign folder is deleted"

        for start in self.starts:
            errors = [rank.training.exception() for rank in start.ranks if rank.training.done()]
            for error in errors:
                if not isinstance(error, Killed | OSError | RuntimeError | None):
                    raise error
            if not self.has_twins and not start.is_replaced:  # twins may fail each other
                assert errors == [None] * len(start.ranks), f"the live job fails: {errors}"


def before_file_operation(event, arguments):
    if not hasattr(current, "actor"):
        return
    assert event != "os.rename", "a file is renamed"

    if event == "os.mkdir" and Path(arguments[0]).name.startswith(mounts.PROBE):
        current.actor.rank.start.run.counts["probes"] += 1
    if event in READS | CHANGES:
        current.actor.pause()
        only_reads = event in READS or (event == "open" and not arguments[2] & os.O_CREAT)
        current.actor.rank.start.run.may_have_changed = not only_reads


def take_control():
    """Replace the ranks, the threads, the clock and chance."""

    def start():
        return current.actor.rank.start

    mounts.read_type = lambda _: "fuse" if start().run.is_fuse else "tmpfs"
    mounts.sleep = lambda _: None
    saver.Ranks = lambda: current.actor.rank
    background.ThreadPoolExecutor = lambda *_: SimpleNamespace(submit=current.actor.rank.spawn)
    checks.time_ns = keeper.time_ns = lambda: next(start().run.clock) + start().clock_error
    keeper.secrets = SimpleNamespace(randbelow=lambda limit: start().run.dice.randrange(limit))
    os.fsync = syncing._does_syncfs_fail = lambda _: False
    logging.disable()


def take_control_of_folder():
    take_control()
    sys.addaudithook(before_file_operation)


def mark_without_waiting():
    saver.Saver._mark_after = lambda self, _, folder: self._mark(folder)


def delete_files_before_marks():
    def delete(root, name):
        (root / str(name) / "part-0").unlink()
        shutil.rmtree(root / str(name))

    deleting.delete_complete = delete


def delete_what_others_have_saved():
    def clean_up(self, step, real=keeper.Keeper.clean_up):
        self._known.update(layout.list_names(self._root))
        real(self, step)

    keeper.Keeper.clean_up = clean_up


def delete_without_blocking_the_marks():
    deleting.delete_incomplete = deleting.delete_complete


PLANTS = (
    mark_without_waiting,
    delete_files_before_marks,
    delete_what_others_have_saved,
    delete_without_blocking_the_marks,
)


def main(make_run, prepare, plants):
    plant_by_name = {plant.__name__: plant for plant in plants}
    parser = argparse.ArgumentParser()
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--seeds", type=int, default=1000)
    parser.add_argument("--plant", choices=plant_by_name)
    arguments = parser.parse_args()

    prepare()
    if arguments.plant:
        plant_by_name[arguments.plant]()

    counts = Counter()
    for seed in range(arguments.first, arguments.first + arguments.seeds):
        with tempfile.TemporaryDirectory(dir="/dev/shm") as root:
            try:
                make_run(seed, Path(root), counts).play()
            except AssertionError as error:
                sys.exit(f"seed {seed}: {error}")
    print(f"{arguments.seeds} seeds hold, with", ", ".join(f"{count} {what}" for what, count in sorted(counts.items())))


if __name__ == "__main__":
    main(Run, take_control_of_folder, PLANTS)
