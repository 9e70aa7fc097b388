"""The seeds of interleavings.py, on a bucket in memory. A rank can be frozen or killed before each request.

    python -m tests.training.checkpoints.bucket_interleavings [--first 0] [--seeds 1000] [--plant NAME]

Each rank is a host of its own, and the jobs have no claims.
"""

from __future__ import annotations

import tempfile
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from rdzv_launcher.worker import scratch
from rdzv_training.buckets import transfers
from rdzv_training.buckets.objects import BucketPath
from rdzv_training.checkpoints import background, bucket, deleting, keeper, layout
from rdzv_training.folders import claim
from tests.training.checkpoints import interleavings
from tests.training.checkpoints.turns import current

URL = "s3://bucket/run"
FOREIGN = [f"bucket/run/{name}/file" for name in interleavings.NOT_OURS]


class Client:
    """The calls of fsspec that the product makes."""

    def __init__(self, run):
        self._run = run
        self.objects = dict.fromkeys(FOREIGN, b"")

    def ls(self, prefix, detail):
        self._await_turn(changes=False)
        entries = {}
        for key, data in self.objects.items():
            if key.startswith(f"{prefix}/"):
                name, slash, _ = key.removeprefix(f"{prefix}/").partition("/")
                entries[name] = {
                    "name": f"{prefix}/{name}",
                    "type": "directory" if slash else "file",
                    "size": len(data),
                }
        return list(entries.values())

    def cat_file(self, key, start, end):
        self._await_turn(changes=False)
        if key not in self.objects:
            raise FileNotFoundError(key)
        return self.objects[key][start:end]

    def pipe_file(self, key, data):
        self._await_turn(changes=True)
        self.objects[key] = data

    def put_file(self, file, key, **_):
        self.pipe_file(key, Path(file).read_bytes())
        self._run.last_change = "upload"

    def rm_file(self, key):
        self._await_turn(changes=True)
        self.objects.pop(key, None)
        if "/step-" in key:
            self._run.last_change = "deletion"

    def rm(self, keys):
        for key in self._run.dice.sample(keys, len(keys)):
            self.rm_file(key)

    def _await_turn(self, *, changes):
        if hasattr(current, "actor"):
            current.actor.pause()
            self._run.may_have_changed = changes


class Run(interleavings.Run):
    def __init__(self, seed, root, counts):
        super().__init__(seed, root, counts)
        self.disk = root
        self.root = URL
        self.client = Client(self)
        self.place = BucketPath(client=self.client, key="bucket/run", url=URL)
        self.last_change = ""
        self._frozen = []

    def _give_turn(self, actor, chance_to_freeze):
        """An upload takes long, so a rank often freezes between two files. It may wake at its successor's deletion."""
        self.last_change = ""
        super()._give_turn(actor, chance_to_freeze)

        if self.last_change == "upload" and len(self.starts) < 3 and self.dice.random() < 0.15:
            actor.priority = -1
            self._frozen.append(actor)
            self._start_again()
        elif self.last_change == "deletion" and self._frozen and self.dice.random() < 0.5:
            self._frozen.pop().priority = 1

    def read_complete(self):
        """An older save may be damaged: a woken rank can mark what is half deleted. But no job keeps or loads it."""
        complete = [name for name in layout.list_names(self.place) if layout.is_complete(self.place, name)]
        parts_by_name = {}
        for name in deleting._most_valuable_first(complete)[: self.keep]:
            parts = self._read_all(f"{name}/part-")
            parts_by_name[name] = parts if len(parts) == len(self._read_all(f"{name}/rest-")) else ["a file is missing"]
        return parts_by_name

    def _read_all(self, prefix):
        return [data.decode() for key, data in self.client.objects.items() if key.startswith(f"bucket/run/{prefix}")]

    def has_foreign_entries(self):
        return all(key in self.client.objects for key in FOREIGN)


def own_run():
    return current.actor.rank.start.run


def make_scratch(_name=None):
    path = Path(tempfile.mkdtemp(dir=own_run().disk))
    return SimpleNamespace(path=path, exclusively=nullcontext, require_room=lambda _: None, log_if_full=lambda: None)


def run_in_any_order(_transfer, tasks, thread_count=None):
    tasks = list(tasks)
    for task in own_run().dice.sample(tasks, len(tasks)):
        task()


def write_two_files(rank, folder, step, write_part=interleavings.Rank._write):
    write_part(rank, folder, step)
    (folder / f"rest-{rank.rank}").write_text("rest")


def take_control():
    interleavings.take_control()
    interleavings.Rank._write = write_two_files
    bucket.open_url = lambda _: own_run().place
    scratch.Scratch = make_scratch
    bucket.Bucket._warning_of_silence = lambda _: nullcontext()
    transfers._Transfer.run = run_in_any_order
    background.Background.wait_at_exit = claim.take = lambda _: None
    scratch.sweep = lambda: None


def delete_a_killed_save_at_once():
    """As in a folder: before the next save, and whatever else is complete."""

    def choose(real, **facts):
        return real(**facts | {"can_block_marks": True})

    def begin_save(self, step, real=keeper.Keeper.begin_save):
        self.clean_up(step)
        return real(self, step)

    deleting.choose_obsolete = partial(choose, deleting.choose_obsolete)
    keeper.Keeper.begin_save = begin_save


if __name__ == "__main__":
    interleavings.main(Run, take_control, [delete_a_killed_save_at_once])
