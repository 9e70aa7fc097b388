"""Runs the listings of ``docs/checkpoints.md`` on two ranks, and prints their results as JSON.

    python -m tests.docs.guides.checkpoint_listings FOLDER PLACE HEADING...

PLACE is ``checkpoints``, or a URL. With a URL, each start has a new working folder, as on another host.

Each listing runs once for each *moment*: the job is killed at that moment, and is then started again. A moment is one
of ``KILLED_STEPS``, or a write of the listing itself on rank 0. The last result is from an undisturbed job.
"""

from __future__ import annotations

import gc
import io
import itertools
import json
import math
import os
import signal
import sys
import tempfile
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import s3fs  # noqa: F401 - the forks need not repeat this import
import torch
import torch._dynamo  # an optimizer imports it, and the forks need not repeat that
import torch.distributed as dist
from fsspec import url_to_fs
from torch import save as plain_save

import rdzv_training.plain.loop  # noqa: F401 - nor this one
from rdzv_core.worker.checkpoints import Checkpoints
from tests.docs.guides.reader import blocks

PAGE = "docs/checkpoints.md"
STEPS, OLD_STEP, WORLD = 10, 3, 2
EPOCH_LENGTH = 2
WITH_EPOCHS = ", with epochs"
LOSSES = {2: 3.0, 4: 2.0, 6: 1.0, 8: math.nan, 10: 2.0}
KILLED_STEPS = (3, 4, 5, 7, 9)
"""Before the first save, during it, after it, and after the best evaluation."""
WRITES = ("os.rename", "os.remove", "shutil.copyfile", "rdzv_core.bucket.begin")
"""Python's audit events before these changes. A save has further moments, in ``kill_at``."""


class Loader:
    """A loader and its sampler. Each batch is the number of its step, from 0."""

    epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch

    def __len__(self) -> int:
        return EPOCH_LENGTH

    def __iter__(self) -> Iterator[int]:
        return iter(range(self.epoch * EPOCH_LENGTH, (self.epoch + 1) * EPOCH_LENGTH))


class Training:
    """The names that the listings expect of the user's script."""

    def __init__(self, seed: int, *, counts_from: int = 1) -> None:
        self._counts_from = counts_from
        torch.manual_seed(seed)
        self.model = torch.nn.Linear(2, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.05, momentum=0.9)
        self.step = 0

    def train(self, number: int) -> None:
        step = number + 1 - self._counts_from
        if step in KILLED_STEPS:
            sys.audit("step")
        self.step = step
        self.optimizer.zero_grad()
        self.model(torch.tensor([1.0, step / STEPS])).square().sum().backward()
        self.optimizer.step()

    def evaluate(self) -> float:
        return LOSSES[self.step]

    def state(self) -> dict:
        return {"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict(), "step": self.step}

    def save(self, folder: Path) -> None:
        if dist.get_rank() == 0:
            with open(folder / "state.pt", "wb") as file:
                plain_save(self.state(), file)  # the tests of the class kill these saves

    def load(self, folder: Path) -> None:
        state = torch.load(folder / "state.pt")
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])


def weights_in(state: dict) -> list[float]:
    return torch.nn.utils.parameters_to_vector(state["model"].values()).tolist()


def kill_at(moment: int) -> None:
    """Let this process die at that moment. Each ``torch.save()`` has one moment halfway, and one at its end."""
    moments = itertools.count()

    def count(event: str, _arguments: object) -> None:
        is_moment = event in ("step", "save", *WRITES) and threading.current_thread() is threading.main_thread()
        if is_moment and next(moments) == moment:
            os.kill(os.getpid(), signal.SIGKILL)

    def save_in_halves(state: dict, file: io.BufferedWriter, **options: object) -> None:
        if options:  # a save of a dict, which the tests of the plain loop kill
            plain_save(state, file, **options)
            return

        plain_save(state, buffer := io.BytesIO())
        middle = buffer.tell() // 2
        for half in (buffer.getvalue()[:middle], buffer.getvalue()[middle:]):
            file.write(half)
            file.flush()
            sys.audit("save")

    torch.save = save_in_halves
    sys.addaudithook(count)


def run_rank(source: str, rank: int, moment: int | None) -> None:
    store = dist.FileStore(f"store-{moment}", WORLD)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=WORLD)

    # A listing that starts from a file must not find the right weights in the new model.
    starts_from_file = "pretrained.pt" in source or "old-checkpoints" in source
    training = Training(seed=1 if starts_from_file else 0, counts_from=1 if "steps_done + 1" in source else 0)
    names = {name: getattr(training, name) for name in ("model", "optimizer", "train", "evaluate", "save", "load")}
    if rank == 0 and moment is not None:
        kill_at(moment)

    names |= dict.fromkeys(("loader", "sampler"), Loader())
    exec(source, {**names, "rank": rank, "STEPS": STEPS, "EPOCHS": STEPS // EPOCH_LENGTH})
    Path(f"weights-{rank}").write_text(json.dumps(weights_in(training.state())))

    # Stay until the other rank has left the listing. If it then exits first, it may reset the connection.
    with suppress(RuntimeError):
        dist.barrier()


def fork(function: Callable[..., None], *arguments: object) -> int:
    if pid := os.fork():
        return pid
    try:
        function(*arguments)
    except BaseException:
        Path(f"error-{os.getpid()}").write_text(traceback.format_exc())
        os._exit(1)
    os._exit(0)


def start_job(source: str, moment: int | None) -> bool:
    """Run all ranks, and return whether the job was killed. Rank 1 then fails, because its peer is gone."""
    pids = [fork(run_rank, source, rank, moment) for rank in range(WORLD)]
    statuses = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]

    was_killed = statuses[0] == -signal.SIGKILL
    assert was_killed or statuses == [0] * WORLD, "".join(path.read_text() for path in Path().glob("error-*"))
    return was_killed


def train_plainly() -> dict[int, list[float]]:
    """Train without any listing, and save the files from which listings start. Return the weights after each step."""
    training = Training(seed=0)
    torch.save(training.model.state_dict(), "pretrained.pt")

    weights = {}
    for step in range(1, STEPS + 1):
        training.train(step)
        weights[step] = weights_in(training.state())
        if step == OLD_STEP:
            os.waitpid(fork(save_as_old_run, training), 0)
    return weights


def save_as_old_run(training: Training) -> None:
    old = Checkpoints("old-checkpoints", lambda folder: torch.save(training.state(), folder / "state.pt"))
    old.save(training.step)
    old.finish()


def read_result(place: str, expected: dict[int, list[float]], *, was_killed: bool) -> dict:
    """Describe what the job has left. Weights are given as the step after which the plain training had them."""

    def step_of(weights: list[float]) -> int | None:
        return next((step for step in expected if expected[step] == weights), None)

    storage, root = url_to_fs(place)

    def step_in(path: str) -> int | None:
        return step_of(weights_in(torch.load(io.BytesIO(storage.cat_file(path)))))

    result = {"ranks": [step_of(json.loads(Path(f"weights-{rank}").read_text())) for rank in range(WORLD)]}
    if files := sorted(storage.glob(f"{root}/*.pt")):
        if was_killed:  # a kill before the last deletion leaves one more file
            files = files[-2:]
        result["files"] = {Path(path).name: step_in(path) for path in files}
    return result


def read_listing(heading: str) -> str:
    """A heading that ends with "with epochs" stands for its first listing, with the loop of its second."""
    first, *others = (block.text for block in blocks(PAGE, heading.removesuffix(WITH_EPOCHS)))
    if not heading.endswith(WITH_EPOCHS):
        return first
    [loop] = others
    return first.partition("checkpoints = ")[0] + loop


def sweep(folder: Path, base: str, heading: str) -> list[dict]:
    source = read_listing(heading).replace("300", "3")  # the interval would take too long

    results = []
    for moment in itertools.count():
        (folder / str(moment)).mkdir(parents=True)
        os.chdir(folder / str(moment))
        expected = train_plainly()

        is_url = "://" in base
        place = f"{base}/{heading}/{moment}" if is_url else base
        script = source.replace('Checkpoints("checkpoints"', f"Checkpoints({place!r}")
        was_killed = start_job(script, moment)
        if was_killed:
            if is_url:
                os.chdir(tempfile.mkdtemp(dir=folder))
            start_job(script, None)
        results.append(read_result(place, expected, was_killed=was_killed))
        if not was_killed:
            break
    return results


if __name__ == "__main__":
    gc.freeze()  # or each fork would visit, and so copy, the objects of torch
    _, top, base, *headings = sys.argv
    print(json.dumps({heading: sweep(Path(top, heading), base, heading) for heading in headings}))
