"""The seeds of interleavings.py, on a bucket in memory. A rank can be frozen or killed before each request.

    python -m tests.launcher.worker.checkpoints.bucket_interleavings [--first 0] [--seeds 1000] [--plant NAME]

Each rank is a host of its own, and the jobs have no claims.
"""

from __future__ import annotations

import tempfile
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from rdzv_launcher.worker import claim
from rdzv_launcher.worker.buckets import scratch, transfers
from rdzv_launcher.worker.buckets.objects import BucketPath
from rdzv_launcher.worker.checkpoints import background, bucket, deleting, layout
from tests.launcher.worker.checkpoints import interleavings
from tests.launcher.worker.checkpoints.turns import current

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

    def rm_file(self, key):
        self._await_turn(changes=True)
        self.objects.pop(key, None)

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

    def read_complete(self):
        """An older save may be damaged: a woken rank can mark what is half deleted. But no job keeps or loads it."""
        complete = [name for name in layout.list_names(self.place) if layout.is_complete(self.place, name)]
        parts_by_name = {}
        for name in deleting._most_valuable_first(complete)[: self.keep]:
            prefix = f"{self.place.key}/{name}/part-"
            parts_by_name[name] = [data.decode() for key, data in self.client.objects.items() if key.startswith(prefix)]
        return parts_by_name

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


def take_control():
    interleavings.take_control()
    bucket.open_url = lambda _: own_run().place
    bucket.Scratch = make_scratch
    bucket.Bucket._warning_of_silence = lambda _: nullcontext()
    transfers._Transfer.run = run_in_any_order
    background.Background.wait_at_exit = claim.take = lambda _: None
    scratch.sweep = lambda: None


def delete_a_killed_save_at_once():
    def choose(real, **facts):
        return real(**facts | {"can_block_marks": True})

    deleting.choose_obsolete = partial(choose, deleting.choose_obsolete)


PLANTS = (delete_a_killed_save_at_once, interleavings.mark_without_waiting)

if __name__ == "__main__":
    interleavings.main(Run, take_control, PLANTS)
