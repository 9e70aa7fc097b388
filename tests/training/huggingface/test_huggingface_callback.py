"""What ``AtomicCheckpoints`` for Transformers marks and deletes, and in which order. A stand-in plays the trainer."""

from __future__ import annotations

import errno
import json
import os
from contextlib import nullcontext
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest

from rdzv_launcher.worker.refusal import TrainingRefused
from rdzv_training.checkpoints import saved_work
from rdzv_training.folders import mounts
from rdzv_training.folders.claim import require_newest
from rdzv_training.huggingface.files.flaws import SENTINEL, STATE, WHOLE_FILE
from rdzv_training.huggingface.files.latest import latest_checkpoint
from rdzv_training.huggingface.files.marks import START_FILE
from tests.training.folders.stale_mount import StaleMount
from tests.training.trainers.saved_files import safetensors
from tests.training.trainers.stand_ins import Tensor, load_callback

# The word for a file, its name, and its content.
FILES = {
    "weights": ("model.safetensors", safetensors()),
    "adapter": ("adapter/model.safetensors", safetensors()),
    "cut-extra": ("ema.pt", b""),
    "cut-optimizer": ("optimizer.pt", b""),
    "draft": (".tmpAbC123", b""),
    "one-of-two": ("model-00001-of-00002.safetensors", safetensors()),
    "state": (STATE, json.dumps({"best_model_checkpoint": "checkpoint-10"}).encode()),
    "sentinel": (SENTINEL, b""),
    "mark": (WHOLE_FILE, b""),
}
BEGUN = "weights"
SAVED = "weights state"
MARKED = "weights state mark"

RANK_0 = {"should_save": True, "local_process_index": 0, "process_index": 0}
NEIGHBOUR = {"should_save": False, "local_process_index": 1}
OTHER_HOST = {"should_save": False, "local_process_index": 0}
DEFAULTS = {
    "auto_find_batch_size": False,
    "gradient_accumulation_steps": 2,
    "process_index": 1,
    "world_size": 1,
    "save_only_model": False,
    "save_on_each_node": False,
    "save_strategy": "steps",
    "save_total_limit": None,
}
JIT = {"enable_jit_checkpoint": True}
STEP_EVENTS = ["on_step_begin", "on_pre_optimizer_step", "on_step_end", "on_epoch_end"]


class Trainer:
    """One rank's trainer. It sends events to the callback, and records its collectives, syncs and marks."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.accelerator = self
        self.steps_of_others: list[int] = []
        self.during_gather = lambda: None
        self.wait_for_other_job = lambda: False
        self.actions: list[str] = []
        self._steps: set[int] = set()
        self._marks = 0
        self.is_search = False

        modules = {
            "rdzv_training.folders.claim": {
                "claim": lambda _: self.wait_for_other_job(),
                "release": Mock(),
                "require_newest": require_newest,
            },
            "torch": {"tensor": lambda steps, **_: steps},
            "transformers": {"TrainerCallback": object},
            "rdzv_training.huggingface.resume": {"adapters": Mock()},
            "rdzv_training.huggingface.resume.internals": {
                "call_last": Mock(),
                "calling_trainer": lambda: self,
                "resumed_checkpoint": lambda: None,
            },
            "rdzv_training.huggingface.files.saves": {
                name: Mock() for name in ("watch", "update_generators", "rotate", "undo")
            },
            "rdzv_training.huggingface.resume.weights": {"repair_loads": Mock(), "restore_loads": Mock()},
        }
        self._callback = load_callback(monkeypatch, "huggingface", modules).AtomicCheckpoints()
        monkeypatch.setattr(os, "fsync", self._fsync)
        monkeypatch.setattr("rdzv_training.trainers.starts.make_log_visible", lambda: None)

    def create(self, folders: dict[int, str]) -> None:
        """Create the checkpoints of these steps. Each file is newer than the file before it."""
        clock = count(1)
        for step, words in folders.items():
            self._steps.add(step)
            (self.folder / f"checkpoint-{step}").mkdir(exist_ok=True)
            for name, data in map(FILES.get, words.split()):
                path = self.folder / f"checkpoint-{step}" / name
                path.parent.mkdir(exist_ok=True)
                path.write_bytes(data)
                os.utime(path, (next(clock),) * 2)
        self._marks = self._count_marks()

    def folders(self) -> dict[int, str]:
        """Describe the checkpoints that are left. It makes no listing, which a mount could keep."""
        described = {}
        for step in self._steps:
            checkpoint = self.folder / f"checkpoint-{step}"
            if checkpoint.exists():
                described[step] = " ".join(word for word, (name, _) in FILES.items() if (checkpoint / name).exists())
        return described

    def send(self, event: str, step: int, arguments: dict = RANK_0, *, is_stopping: bool = False) -> None:
        args = SimpleNamespace(output_dir=str(self.folder), device="cpu", **DEFAULTS | arguments)
        control = SimpleNamespace(should_training_stop=is_stopping)
        state = SimpleNamespace(global_step=step, is_hyper_param_search=self.is_search, save_steps=10, max_steps=99)
        getattr(self._callback, event)(args, state, control, model=None, train_dataloader=range(49))
        self._note_marks()

    def gather(self, steps: list[int]) -> Tensor:
        self.during_gather()
        return Tensor(steps + self.steps_of_others)

    def wait_for_everyone(self) -> None:
        self._note_marks()
        self.actions.append("barrier")

    def _fsync(self, descriptor: int) -> None:
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        if path.is_relative_to(self.folder):  # an earlier test may still sync in the background
            self._note_marks()
            self.actions.append("sync")

    def _note_marks(self) -> None:
        marks = self._count_marks()
        if marks > self._marks:
            self.actions.append("mark")
        self._marks = marks

    def _count_marks(self) -> int:
        return len([words for words in self.folders().values() if "mark" in words])


@pytest.fixture
def trainer(tmp_path, monkeypatch) -> Trainer:
    return Trainer(tmp_path, monkeypatch)


@pytest.mark.parametrize("restarts", ["0", "3"])
def test_a_save_that_another_job_completes_during_the_wait_stays_and_restarts_this_job(trainer, monkeypatch, restarts):
    monkeypatch.setenv("TORCHELASTIC_MAX_RESTARTS", restarts)
    trainer.create({10: MARKED, 20: BEGUN})
    trainer.wait_for_other_job = lambda: trainer.create({20: MARKED}) or True

    with pytest.raises(RuntimeError, match="has saved step 20") if restarts != "0" else nullcontext():
        trainer.send("on_train_begin", 10)

    assert trainer.folders() == {10: MARKED, 20: MARKED}


UNCHANGED = None

# The folders from the oldest to the newest, the step at which the training begins, and the folders after that.
STARTS = {
    "an empty folder": ({}, 0, UNCHANGED),
    "a healthy resume": ({10: MARKED, 20: MARKED}, 20, UNCHANGED),
    # An interrupted save is cleared away.
    "a kill before the first file": ({10: MARKED, 20: ""}, 10, {10: MARKED}),
    "a kill before the state": ({10: MARKED, 20: BEGUN}, 10, {10: MARKED}),
    "a kill before the mark": ({20: MARKED, 30: SAVED}, 20, {20: MARKED}),
    "a kill in a save at SIGTERM": ({20: MARKED, 25: f"{SAVED} sentinel"}, 20, {20: MARKED}),
    "only the later flawed folder goes": ({5: BEGUN, 10: MARKED, 20: BEGUN}, 10, {5: BEGUN, 10: MARKED}),
    # What may be the user's stays.
    "an export from before the mark": ({20: BEGUN, 10: MARKED}, 10, UNCHANGED),
    "two flawed folders": ({10: MARKED, 20: BEGUN, 30: BEGUN}, 10, UNCHANGED),
    "a killed first save": ({10: BEGUN}, 0, UNCHANGED),
    "the script goes back": ({5: MARKED, 10: MARKED, 20: BEGUN}, 5, UNCHANGED),
    "the script takes the flawed folder": ({20: MARKED, 30: SAVED}, 30, UNCHANGED),
    # A checkpoint without a mark is adopted.
    "adopted": ({10: SAVED, 20: SAVED}, 20, {10: SAVED, 20: MARKED}),
    "adopted beside an export": ({10: SAVED, 20: BEGUN}, 10, {10: MARKED, 20: BEGUN}),
    "adopted because the previous save is gone": ({10: MARKED, 40: SAVED}, 40, {10: MARKED, 40: MARKED}),
    "not adopted with a cut file": ({20: "weights cut-extra state"}, 20, UNCHANGED),
    "not adopted if the script goes back": ({10: SAVED, 20: SAVED}, 10, UNCHANGED),
}


@pytest.mark.parametrize(("before", "step", "after"), STARTS.values(), ids=STARTS)
@pytest.mark.usefixtures("any_mount")
def test_a_start_clears_away_only_an_interrupted_save_and_marks_only_its_own_checkpoint(trainer, before, step, after):
    trainer.create(before)
    trainer.send("on_train_begin", step)
    assert trainer.folders() == (before if after is UNCHANGED else after)


@pytest.mark.parametrize("before", [{10: MARKED, 20: BEGUN}, {10: SAVED}])
@pytest.mark.parametrize("rank", [NEIGHBOUR, OTHER_HOST])
def test_the_start_of_a_rank_that_does_not_save_changes_nothing(trainer, before, rank):
    trainer.create(before)
    trainer.send("on_train_begin", 10, rank)
    assert trainer.folders() == before


@pytest.mark.parametrize("before", [{10: MARKED, 20: BEGUN}, {10: SAVED}, {}])
@pytest.mark.parametrize("rank", [RANK_0, OTHER_HOST])
def test_ranks_at_different_steps_raise_before_they_change_anything(trainer, before, rank):
    trainer.create(before)
    trainer.steps_of_others = [10, 0]

    with pytest.raises(RuntimeError, match=r"different steps: \[0, 10\]"):
        trainer.send("on_train_begin", 10, rank)

    assert trainer.folders() == before


def save_first(trainer: Trainer) -> Path:
    checkpoint = trainer.folder / "checkpoint-10"
    checkpoint.mkdir()
    (checkpoint / "model.safetensors").write_bytes(safetensors())
    (checkpoint / STATE).write_text(json.dumps({"global_step": 10, "save_steps": 10, "epoch": 0.5}))
    return checkpoint


@pytest.mark.usefixtures("any_mount")
def test_a_first_save_without_its_mark_is_skipped_and_set_aside(trainer, caplog):
    trainer.send("on_train_begin", 0)
    checkpoint = save_first(trainer)
    assert latest_checkpoint(trainer.folder) is None

    trainer.send("on_train_begin", 0)

    assert not checkpoint.exists()
    assert f"Moved {checkpoint} to " in caplog.text


def test_a_finished_first_save_counts_even_if_a_copy_has_lost_its_mark(trainer):
    trainer.send("on_train_begin", 0)
    checkpoint = save_first(trainer)
    trainer.send("on_save", 10)

    (checkpoint / WHOLE_FILE).unlink()

    assert latest_checkpoint(trainer.folder) == str(checkpoint)


def test_a_checkpoint_that_was_moved_beside_the_mark_of_an_old_start_counts(trainer):
    trainer.send("on_train_begin", 0)
    trainer.create({10: SAVED})  # with old times
    assert latest_checkpoint(trainer.folder) == f"{trainer.folder}/checkpoint-10"

    trainer.send("on_train_begin", 10)

    assert trainer.folders() == {10: MARKED}


def test_a_resume_removes_the_mark_of_a_start(trainer):
    trainer.send("on_train_begin", 0)
    trainer.create({10: MARKED})
    trainer.send("on_train_begin", 10)
    assert not (trainer.folder / START_FILE).exists()


def test_an_interrupted_first_save_stays_if_the_script_resumes_from_it(trainer):
    trainer.send("on_train_begin", 0)
    checkpoint = save_first(trainer)
    trainer.send("on_train_begin", 10)
    assert checkpoint.exists()


@pytest.mark.parametrize(
    ("strategy", "step", "due_step"),
    [
        pytest.param("steps", 0, 10, id="by steps"),
        pytest.param("epoch", 0, 25, id="by epochs"),
        pytest.param("steps", 50, 60, id="a second phase in a new folder"),
        pytest.param("epoch", 90, 99, id="the last step comes first"),
    ],
)
def test_the_mark_of_a_start_says_when_the_first_save_is_due(trainer, strategy, step, due_step):
    trainer.send("on_train_begin", step, RANK_0 | {"save_strategy": strategy})
    assert (trainer.folder / START_FILE).read_text() == str(due_step)


@pytest.mark.parametrize(
    ("arguments", "is_marked"),
    [
        (RANK_0, True),
        (OTHER_HOST, False),
        (RANK_0 | {"save_on_each_node": True}, False),
        (RANK_0 | {"save_strategy": "no"}, False),
    ],
)
def test_the_start_is_marked_only_in_a_shared_folder_and_until_the_training_ends(trainer, arguments, is_marked):
    trainer.send("on_train_begin", 0, arguments)
    assert (trainer.folder / START_FILE).exists() == is_marked

    trainer.send("on_train_end", 5, arguments)
    assert not (trainer.folder / START_FILE).exists()


def test_a_save_that_begins_after_the_collective_is_not_deleted(trainer):
    """This rank 0 may freeze right after the collective, and wake up beside its successor."""
    trainer.create({10: MARKED})
    trainer.during_gather = lambda: trainer.create({10: MARKED, 20: BEGUN})

    trainer.send("on_train_begin", 10)

    assert trainer.folders() == {10: MARKED, 20: BEGUN}


# The folders, the folder with an old listing, the steps in that listing, and the folders after a start at step 10.
OLD_LISTINGS = {
    "it hides the mark": ({10: MARKED, 20: MARKED}, "checkpoint-20", [], UNCHANGED),
    "it hides the state of the only later save": ({10: MARKED, 40: SAVED}, "checkpoint-40", [], UNCHANGED),
    "it hides a later checkpoint": ({10: MARKED, 20: BEGUN, 30: MARKED}, "", [10, 20], UNCHANGED),
    "it hides an interrupted save": ({10: MARKED, 20: BEGUN}, "", [10], {10: MARKED}),
    "it hides the files of an export": ({20: BEGUN, 10: MARKED}, "checkpoint-20", [], UNCHANGED),
}


@pytest.mark.parametrize(("before", "listed", "steps", "after"), OLD_LISTINGS.values(), ids=OLD_LISTINGS)
def test_an_old_listing_does_not_decide_what_is_deleted(trainer, monkeypatch, before, listed, steps, after):
    trainer.create(before)
    StaleMount(monkeypatch).kept[trainer.folder / listed] = {f"checkpoint-{step}" for step in steps}

    trainer.send("on_train_begin", 10)

    assert trainer.folders() == (before if after is UNCHANGED else after)


@pytest.mark.parametrize(
    ("words", "is_kept"),
    [
        (BEGUN, True),  # this may be an export
        (SAVED, True),
        ("", False),
        ("weights cut-optimizer", False),
        ("weights cut-optimizer state", False),
        ("draft", False),
        ("one-of-two", False),
        (f"{SAVED} sentinel", False),
    ],
)
def test_a_skipped_checkpoint_is_deleted_only_if_it_is_visibly_damaged(trainer, caplog, words, is_kept):
    trainer.create({20: MARKED, 30: words})

    trainer.send("on_train_begin", 20)

    kept = [len(list(folder.iterdir())) for folder in trainer.folder.glob("_skipped-30-*")]
    assert (trainer.folders(), kept) == ({20: MARKED}, [len(words.split())] * is_kept)
    assert [message.split()[0] for message in caplog.messages] == ["Moved" if is_kept else "Deleting"]


@pytest.mark.parametrize("before", [{10: MARKED}, {10: SAVED}, {10: MARKED, 20: BEGUN}])
def test_a_training_that_starts_over_is_refused_and_changes_nothing(trainer, before):
    trainer.create(before)

    with pytest.raises(TrainingRefused, match=f"step 0 beside the checkpoint {trainer.folder}/checkpoint-10,"):
        trainer.send("on_train_begin", 0)

    assert trainer.folders() == before


@pytest.mark.parametrize(("searches", "has_ended"), [(True, False), (True, True), (False, False)])
def test_only_the_trainers_own_retry_with_a_smaller_batch_may_start_over(trainer, searches, has_ended):
    settings = RANK_0 | {"auto_find_batch_size": searches}
    trainer.send("on_train_begin", 0, settings)
    trainer.create({10: MARKED})
    if has_ended:
        trainer.send("on_train_end", 10, settings)

    with nullcontext() if searches and not has_ended else pytest.raises(TrainingRefused):
        trainer.send("on_train_begin", 0, settings)


@pytest.mark.parametrize("rank", [RANK_0, OTHER_HOST])
def test_save_only_model_is_refused(trainer, rank):
    with pytest.raises(TrainingRefused, match="each restart would reset the optimizer"):
        trainer.send("on_train_begin", 0, rank | {"save_only_model": True})


def test_a_trial_of_a_search_is_left_alone(trainer):
    trainer.create({10: SAVED})
    trainer.is_search = True

    trainer.send("on_train_begin", 0, RANK_0 | {"save_only_model": True})
    trainer.send("on_save", 20)

    assert (trainer.folders(), trainer.actions) == ({10: SAVED}, [])


@pytest.mark.parametrize(("limit", "is_asked"), [(3, True), (None, False)])
def test_late_uploads_are_refused_only_if_the_trainer_deletes(trainer, monkeypatch, limit, is_asked):
    monkeypatch.setattr(mounts.Mount, "refuse_late_uploads", refuse := Mock())
    trainer.send("on_train_begin", 0, RANK_0 | {"save_total_limit": limit})
    assert refuse.called == is_asked


@pytest.mark.parametrize(("rank", "is_reported"), [(RANK_0, True), (RANK_0 | {"process_index": 1}, False)])
@pytest.mark.parametrize("event", ["on_save", "on_step_end"])
def test_only_rank_0_tells_the_launcher_of_a_marked_save(trainer, monkeypatch, event, rank, is_reported):
    monkeypatch.setattr(saved_work, "note", note := Mock())
    trainer.create({20: SAVED})

    trainer.send(event, 20, rank | JIT, is_stopping=True)

    assert note.call_args_list == [call(trainer.folder, 20)] * is_reported


# The folder of the current step, the trainer's arguments, whether it stops, and whether the folder gets the mark.
STEPS = {
    "a save at SIGTERM": (SAVED, RANK_0 | JIT, True, True),
    "that save lacks its state": (BEGUN, RANK_0 | JIT, True, False),
    "the trainer calls that save incomplete": (f"{SAVED} sentinel", RANK_0 | JIT, True, False),
    "that save is marked already": (MARKED, RANK_0 | JIT, True, False),
    "the trainer stops without a save": (None, RANK_0 | JIT, True, False),
    "a neighbour of rank 0": (SAVED, NEIGHBOUR | JIT, True, False),
    "another host": (SAVED, OTHER_HOST | JIT, True, False),
    # An earlier job has left the folder.
    "the training goes on": (SAVED, RANK_0 | JIT, False, False),
    "the option is off": (SAVED, RANK_0 | {"enable_jit_checkpoint": False}, True, False),
    "the trainer is too old for the option": (SAVED, RANK_0, True, False),
}


@pytest.mark.parametrize(("words", "arguments", "is_stopping", "gets_mark"), STEPS.values(), ids=STEPS)
@pytest.mark.parametrize("event", STEP_EVENTS)
def test_a_step_marks_only_a_whole_save_at_sigterm(trainer, event, words, arguments, is_stopping, gets_mark):
    before = {10: SAVED, 20: words} if words else {10: SAVED}
    trainer.create(before)

    trainer.send(event, 20, arguments, is_stopping=is_stopping)

    assert trainer.folders() == (before | {20: MARKED} if gets_mark else before)
    assert bool(trainer.actions) == gets_mark


@pytest.mark.parametrize(
    ("event", "arguments", "actions"),
    [
        ("on_save", RANK_0, "barrier sync sync sync barrier mark"),
        ("on_save", OTHER_HOST, "barrier sync sync sync barrier"),
        ("on_save", NEIGHBOUR, "barrier barrier"),
        # The other ranks may not have got SIGTERM, so a barrier could hang.
        ("on_step_end", RANK_0 | JIT, "sync sync sync mark"),
        ("on_train_begin", RANK_0, "sync sync sync mark"),
    ],
)
@pytest.mark.usefixtures("any_mount")
def test_the_mark_comes_after_all_ranks_have_written_and_each_file_is_synced(trainer, event, arguments, actions):
    trainer.create({10: SAVED, 20: "weights adapter state"})

    trainer.send(event, 20, arguments, is_stopping=True)

    assert trainer.actions == actions.split()
    assert trainer.folders()[10] == SAVED


def test_a_resume_from_a_marked_checkpoint_syncs_nothing(trainer):
    trainer.create({10: MARKED})
    trainer.send("on_train_begin", 10)
    assert trainer.actions == []


def test_a_save_whose_sync_fails_raises_and_gets_no_mark(trainer, monkeypatch):
    trainer.create({10: SAVED})
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.EIO, "broken")))

    with pytest.raises(OSError, match="broken"):
        trainer.send("on_save", 10)

    assert trainer.folders() == {10: SAVED}


@pytest.mark.parametrize("event", ["on_train_begin", "on_step_end"])
@pytest.mark.parametrize(("owner", "failing"), [(os, "fsync"), (Path, "touch")], ids=["sync", "mark"])
def test_a_checkpoint_that_cannot_be_adopted_only_gets_a_warning(trainer, monkeypatch, caplog, event, owner, failing):
    trainer.create({10: SAVED})
    monkeypatch.setattr(owner, failing, Mock(side_effect=OSError(errno.EACCES, "refused")))

    trainer.send(event, 10, RANK_0 | JIT, is_stopping=True)

    assert trainer.folders() == {10: SAVED}
    assert f"Cannot mark {trainer.folder}/checkpoint-10 as complete" in caplog.text
