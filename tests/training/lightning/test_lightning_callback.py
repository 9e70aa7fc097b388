"""What ``AtomicCheckpoints`` for Lightning writes and deletes, and in which order. A stand-in plays the trainer."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest

from rdzv_launcher.worker.refusal import TrainingRefused
from rdzv_training.checkpoints import saved_work
from rdzv_training.folders import claim, mounts
from tests.training.trainers.saved_files import COMPLETE, ONLY_WEIGHTS, archive, archive_of_step
from tests.training.trainers.stand_ins import Tensor, load_callback

DRAFT = f"checkpoint.{'0f' * 16}.draft"
OTHER_DRAFT = f"checkpoint.{'1e' * 16}.draft"
WHOLE = archive(COMPLETE)
NEW = {"data": b"new"}


class ModelCheckpoint(SimpleNamespace):
    dirpath = filename = monitor = save_last = None
    mode = "min"
    save_top_k = 1
    save_weights_only = False
    auto_insert_metric_name = True
    CHECKPOINT_JOIN_CHAR = "-"
    CHECKPOINT_NAME_LAST = "last"
    FILE_EXTENSION = ".ckpt"

    @property
    def state_key(self):
        return str(self.monitor)


class LearningRateFinder(SimpleNamespace):
    _early_exit = False


class OnExceptionCheckpoint:
    saves = 0

    def on_exception(self, *_):
        self.saves += 1


class TorchCheckpointIO:
    def __init__(self):
        self.left_to_lightning = []

    def save_checkpoint(self, checkpoint, path, storage_options=None):
        self.left_to_lightning.append((checkpoint, path, storage_options))

    def remove_checkpoint(self, path):
        os.remove(path)


class AsyncCheckpointIO:
    def __init__(self, checkpoint_io):
        self.checkpoint_io = checkpoint_io
        self.teardown = Mock()
        self._ensure_setup = self._executor = self._error = None

    def remove_checkpoint(self, path):
        self.checkpoint_io.remove_checkpoint(path)


class Trainer:
    """One rank's trainer, which calls the callback's hooks in Lightning's order."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.strategy = SimpleNamespace(checkpoint_io=TorchCheckpointIO(), root_device="cpu", all_gather=self._gather)
        self.lightning_module = self.datamodule = None
        self.is_global_zero = True
        self.world_size = 1
        self.fast_dev_run = False
        self.ckpt_path = None
        self.callbacks = []
        self.steps_of_others: list[int] = []
        self.during_gather = lambda: None

        modules = {
            "torch": {"tensor": lambda step, **_: step},
            "rdzv_training.lightning.files.own_pickles": {"allow_hyperparameters": None},
            "rdzv_training.state.safe_loading": {
                "save_loadably": lambda checkpoint, file: file.write(checkpoint["data"]),
            },
            "rdzv_training.lightning.callback": {"RendezvousCallback": Trainer},  # only its base class is read
            "lightning.pytorch": {"Callback": object},
            "lightning.pytorch.callbacks": {
                kind.__name__: kind for kind in (LearningRateFinder, OnExceptionCheckpoint)
            },
            "lightning.pytorch.plugins": {kind.__name__: kind for kind in (TorchCheckpointIO, AsyncCheckpointIO)},
        }
        self.callback = load_callback(monkeypatch, "lightning", modules).AtomicCheckpoints(folder)

    @property
    def checkpoint_callbacks(self) -> list:
        return [callback for callback in self.callbacks if not isinstance(callback, LearningRateFinder)]

    def start(self, function: str = "fit", *, step: int = 0, states: dict | None = None) -> None:
        self.state = SimpleNamespace(fn=function)
        self.global_step = 0
        self.callback.setup(self, None, stage=function)
        if step:
            self.callback.on_load_checkpoint(self, None, {"global_step": step, "callbacks": states or {}})

        if function == "fit":
            self.callback.on_fit_start(self, None)
            self.global_step = step
            self.callback.on_train_start(self, None)
        self.callback.teardown(self, None, stage=function)

    def fail(self) -> None:
        for callback in (self.callback, *self.checkpoint_callbacks):
            callback.on_exception(self, None, RuntimeError())

    def _gather(self, step: int) -> Tensor:
        self.during_gather()
        return Tensor([step, *self.steps_of_others])


@pytest.fixture
def trainer(tmp_path, monkeypatch) -> Iterator[Trainer]:
    monkeypatch.setattr("rdzv_training.trainers.starts.make_log_visible", lambda: None)
    yield Trainer(tmp_path, monkeypatch)
    claim.release(tmp_path)


def create(folder: Path, files: dict[str, bytes]) -> None:
    """Create the files, from the oldest to the newest."""
    for seconds, (name, data) in enumerate(files.items()):
        path = folder / name
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(data)
        os.utime(path, (seconds, seconds))


def files_in(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("function", "is_rank_0", "deleted"),
    [
        ("fit", True, [DRAFT, OTHER_DRAFT, "checkpoint.draft"]),
        ("fit", False, []),
        ("validate", True, []),
        ("test", True, []),
        ("predict", True, []),
    ],
)
@pytest.mark.usefixtures("any_mount")
def test_only_rank_0_of_a_training_deletes_and_only_drafts(trainer, tmp_path, function, is_rank_0, deleted):
    names = [DRAFT, OTHER_DRAFT, "checkpoint.draft", "last.ckpt", "cut.ckpt", "paper.draft", f"other/{DRAFT}"]
    create(tmp_path, dict.fromkeys(names, b"") | {"last.ckpt": WHOLE})
    trainer.is_global_zero = is_rank_0

    trainer.start(function, step=10)

    assert [name for name in names if not (tmp_path / name).exists()] == deleted


@pytest.mark.parametrize("is_rank_0", [True, False])
@pytest.mark.parametrize(("own", "other"), [(10, 0), (0, 10)])
def test_ranks_at_different_steps_raise_before_they_delete_a_draft(trainer, tmp_path, is_rank_0, own, other):
    create(tmp_path, {DRAFT: b""})
    trainer.is_global_zero = is_rank_0
    trainer.steps_of_others = [other]

    with pytest.raises(RuntimeError, match=r"different steps: \[0, 10\]"):
        trainer.start(step=own)

    assert list(files_in(tmp_path)) == [DRAFT]


def test_a_draft_that_appears_after_the_collective_is_not_deleted(trainer, tmp_path):
    """This rank 0 may freeze right after the collective, and wake up beside its successor."""
    create(tmp_path, {DRAFT: b""})
    trainer.during_gather = lambda: (tmp_path / DRAFT).rename(tmp_path / OTHER_DRAFT)

    trainer.start()

    assert list(files_in(tmp_path)) == [OTHER_DRAFT]


@pytest.mark.parametrize(("newest_step", "restarts"), [(10, False), (20, True)])
def test_a_job_that_has_waited_restarts_if_the_other_has_saved(trainer, tmp_path, monkeypatch, newest_step, restarts):
    monkeypatch.setenv("TORCHELASTIC_MAX_RESTARTS", "3")
    create(tmp_path, {"last.ckpt": archive_of_step(newest_step)})
    monkeypatch.setattr(claim, "take", lambda _: True)

    with pytest.raises(RuntimeError, match="has saved step 20") if restarts else nullcontext():
        trainer.start(step=10)


def test_a_second_training_forgets_the_step_that_the_first_has_resumed_from(trainer):
    trainer.start(step=10)
    trainer.steps_of_others = [0]
    trainer.start()


@pytest.mark.parametrize("name", ["last.ckpt", "new/folder/last.ckpt"])
def test_a_file_is_whole_and_synced_before_it_gets_its_name(trainer, tmp_path, monkeypatch, name):
    def fsync(descriptor):
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        if path.is_relative_to(tmp_path):  # an earlier test may still sync in the background
            at_sync.append((path.suffix, path.read_bytes(), files_in(tmp_path).get(name)))

    at_sync = []
    monkeypatch.setattr(os, "fsync", fsync)
    trainer.start()

    for data in (b"old", b"new"):
        trainer.strategy.checkpoint_io.save_checkpoint({"data": data}, str(tmp_path / name))

    assert at_sync == [(".draft", b"old", None), (".draft", b"new", b"old")]
    assert files_in(tmp_path) == {name: b"new"}
    assert trainer.strategy.checkpoint_io.left_to_lightning == []


def test_a_save_below_a_tilde_goes_to_the_home_folder(trainer, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    trainer.start()

    trainer.strategy.checkpoint_io.save_checkpoint(NEW, "~/last.ckpt")

    assert files_in(tmp_path) == {"home/last.ckpt": b"new"}


def test_a_save_fails_and_keeps_the_old_file_if_another_start_deletes_its_draft(trainer, tmp_path, monkeypatch):
    create(tmp_path, {"last.ckpt": b"old"})
    trainer.start(step=10)
    monkeypatch.setattr(os, "fsync", lambda _: trainer.start(step=10))

    with pytest.raises(RuntimeError, match="its draft was deleted"):
        trainer.strategy.checkpoint_io.save_checkpoint(NEW, tmp_path / "last.ckpt")

    assert files_in(tmp_path) == {"last.ckpt": b"old"}


@pytest.mark.parametrize(("path", "options"), [("memory://run/last.ckpt", None), ("last.ckpt", {})])
def test_a_save_to_a_url_or_with_options_is_left_to_lightning(trainer, tmp_path, monkeypatch, path, options):
    monkeypatch.chdir(tmp_path)
    trainer.start()

    trainer.strategy.checkpoint_io.save_checkpoint(NEW, path, options)

    assert trainer.strategy.checkpoint_io.left_to_lightning == [(NEW, path, options)]
    assert files_in(tmp_path) == {}


def test_a_background_saver_ends_its_running_save_and_then_saves_atomically(trainer, tmp_path):
    old = trainer.strategy.checkpoint_io = AsyncCheckpointIO(TorchCheckpointIO())

    trainer.start()
    trainer.strategy.checkpoint_io.checkpoint_io.save_checkpoint(NEW, tmp_path / "last.ckpt")

    old.teardown.assert_called_once()
    assert files_in(tmp_path) == {"last.ckpt": b"new"}


@pytest.mark.parametrize(("error", "left"), [(None, []), (OSError("the disk is full"), ["old.ckpt"])])
def test_a_deletion_waits_for_the_running_save_and_is_omitted_if_that_fails(trainer, tmp_path, error, left):
    def save():
        may_end.wait()
        plugin._error = error

    trainer.strategy.checkpoint_io = AsyncCheckpointIO(TorchCheckpointIO())
    trainer.start()
    trainer.start("test")
    plugin = trainer.strategy.checkpoint_io
    create(tmp_path, {"old.ckpt": WHOLE})
    may_end = Event()

    with ThreadPoolExecutor(1) as plugin._executor:
        plugin._executor.submit(save)
        plugin.remove_checkpoint(tmp_path / "old.ckpt")
        during_save = list(files_in(tmp_path))
        may_end.set()

    assert during_save == ["old.ckpt"]
    assert list(files_in(tmp_path)) == left


@pytest.mark.parametrize(("error", "left"), [(None, []), (OSError("the disk is full"), ["old.ckpt"])])
def test_after_the_last_background_save_a_deletion_comes_at_once_unless_a_save_has_failed(
    trainer, tmp_path, error, left
):
    trainer.strategy.checkpoint_io = AsyncCheckpointIO(TorchCheckpointIO())
    trainer.start()
    create(tmp_path, {"old.ckpt": WHOLE})
    trainer.strategy.checkpoint_io._error = error

    trainer.strategy.checkpoint_io.remove_checkpoint(tmp_path / "old.ckpt")

    assert list(files_in(tmp_path)) == left


def test_the_error_of_a_deletion_in_the_background_is_not_lost(trainer, tmp_path):
    trainer.strategy.checkpoint_io = AsyncCheckpointIO(TorchCheckpointIO())
    trainer.start()
    plugin = trainer.strategy.checkpoint_io

    with ThreadPoolExecutor(1) as plugin._executor:
        plugin.remove_checkpoint(tmp_path)

    assert isinstance(plugin._error, OSError)


@pytest.mark.parametrize("name", ["_ensure_setup", "_error", "_executor"])
def test_saves_block_with_a_warning_if_the_background_saver_lacks_a_private_name(trainer, tmp_path, caplog, name):
    trainer.strategy.checkpoint_io = AsyncCheckpointIO(TorchCheckpointIO())
    delattr(trainer.strategy.checkpoint_io, name)

    trainer.start()
    trainer.strategy.checkpoint_io.save_checkpoint(NEW, tmp_path / "last.ckpt")

    assert files_in(tmp_path) == {"last.ckpt": b"new"}
    assert "The training waits for each save" in caplog.text


class OwnIO(TorchCheckpointIO):
    pass


class OwnAsyncIO(AsyncCheckpointIO):
    pass


@pytest.mark.parametrize("plugin", [OwnIO(), AsyncCheckpointIO(OwnIO()), OwnAsyncIO(TorchCheckpointIO())])
def test_a_users_own_plugin_is_rejected(trainer, plugin):
    trainer.strategy.checkpoint_io = plugin
    with pytest.raises(TypeError, match=r"the plugin Own\w+ would both write"):
        trainer.start()


class OwnSaver(OnExceptionCheckpoint):
    pass


@pytest.mark.parametrize(
    ("kind", "resumed", "reached", "saves"),
    [
        (OnExceptionCheckpoint, 0, 0, 0),
        (OnExceptionCheckpoint, 0, 1, 1),
        (OnExceptionCheckpoint, 10, 0, 0),  # the step is not restored yet
        (OnExceptionCheckpoint, 10, 10, 0),
        (OnExceptionCheckpoint, 10, 11, 1),
        (OwnSaver, 10, 10, 1),
    ],
)
def test_an_exception_is_followed_by_a_save_only_after_a_new_step(trainer, kind, resumed, reached, saves):
    saver = kind()
    trainer.callbacks = [saver]

    trainer.start(step=resumed)
    trainer.global_step = reached
    trainer.fail()
    assert saver.saves == saves

    trainer.start(step=resumed)
    trainer.global_step = resumed + 1
    trainer.fail()
    assert saver.saves == saves + 1


def refusal(words: str | None):
    return pytest.raises(TrainingRefused, match=re.escape(words)) if words else nullcontext()


@pytest.mark.parametrize(
    ("files", "step", "named"),
    [
        ({}, 0, None),
        ({"a.ckpt": WHOLE}, 10, None),
        ({"a.ckpt": WHOLE, "b.ckpt": WHOLE}, 0, "b.ckpt"),
        ({"b.ckpt": WHOLE, "a.ckpt": WHOLE}, 0, "a.ckpt"),
        ({"a.ckpt": WHOLE, "b.ckpt": WHOLE[:-1], "c.ckpt": archive(ONLY_WEIGHTS)}, 0, "a.ckpt"),
        ({"a.ckpt": WHOLE[:-1], DRAFT: WHOLE, "other/a.ckpt": WHOLE}, 0, None),
        ({"a.ckpt": archive_of_step(0)}, 0, None),
        ({"best/model.ckpt": WHOLE}, 0, None),
    ],
)
def test_a_training_is_refused_only_if_it_starts_over_beside_saved_work(trainer, tmp_path, files, step, named):
    create(tmp_path, files)
    best = ModelCheckpoint(dirpath=tmp_path / "best", filename="model", monitor="loss")
    trainer.callbacks = [best, ModelCheckpoint(dirpath=tmp_path)]

    with refusal(named and f"step 0 beside the checkpoint {tmp_path}/{named},"):
        trainer.start(step=step)

    assert files_in(tmp_path).items() >= {name: data for name, data in files.items() if name != DRAFT}.items()


@pytest.mark.parametrize(
    ("saver", "file", "is_refused"),
    [
        ({}, "default/a.ckpt", True),
        ({"dirpath": "."}, "default/a.ckpt", False),
        ({"dirpath": ".", "filename": "sub/{step}", "save_last": "link"}, "sub/step=4.ckpt", True),
        ({"dirpath": ".", "filename": "sub/{step}", "save_last": True}, "sub/step=4.ckpt", False),
    ],
)
def test_a_start_at_step_0_is_refused_if_it_misses_a_savers_own_file(
    trainer, tmp_path, monkeypatch, saver, file, is_refused
):
    monkeypatch.chdir(tmp_path)
    create(tmp_path, {file: WHOLE})
    trainer.callbacks = [ModelCheckpoint(**saver, _ModelCheckpoint__resolve_ckpt_dir=lambda _: "default")]

    with refusal(f"{file}. To resume, move that file" if is_refused else None):
        trainer.start()


def test_a_first_start_logs_the_absolute_folder(trainer, tmp_path, caplog):
    with caplog.at_level(logging.INFO, "rdzv_core.worker"):
        trainer.start()
    assert caplog.messages == [f"There is no checkpoint in {tmp_path}, so the training begins at step 0."]


@pytest.mark.parametrize(
    ("savers", "words"),
    [
        ([], None),
        ([{"dirpath": "."}], None),
        ([{"dirpath": None}], None),
        ([{"dirpath": "other"}], "other/epoch=*-step=*.ckpt, where a restart does not look"),
        ([{"dirpath": "memory://run"}], "saves to memory://run/epoch="),
        ([{"dirpath": ".", "save_weights_only": True}], "has save_weights_only=True"),
        ([{"dirpath": ".", "save_weights_only": True}, {"dirpath": ".", "monitor": "loss"}], None),
        ([{"dirpath": ".", "save_weights_only": True}, {"dirpath": "."}], None),
    ],
)
def test_a_training_is_refused_if_a_restart_could_not_resume(trainer, tmp_path, monkeypatch, savers, words):
    monkeypatch.chdir(tmp_path)
    trainer.callbacks = [OnExceptionCheckpoint(), *(ModelCheckpoint(**options) for options in savers)]

    with refusal(words):
        trainer.start()


@pytest.mark.parametrize(("path", "words"), [("other/epoch=1-step=10.ckpt", None), ("notice.ckpt", "does not look")])
def test_a_saver_elsewhere_is_accepted_if_the_script_has_resumed_from_it(trainer, tmp_path, path, words):
    trainer.callbacks = [ModelCheckpoint(dirpath=tmp_path / "other")]
    trainer.ckpt_path = str(tmp_path / path)

    with refusal(words):
        trainer.start(step=10)


@pytest.mark.parametrize("setting", [{"is_global_zero": False}, {"fast_dev_run": True}], ids=str)
def test_neither_another_rank_nor_a_trial_run_refuses(trainer, tmp_path, setting):
    create(tmp_path, {"last.ckpt": WHOLE})
    trainer.callbacks = [ModelCheckpoint(dirpath=tmp_path / "other")]
    vars(trainer).update(setting)

    trainer.start()

    assert files_in(tmp_path) == {"last.ckpt": WHOLE}


@pytest.mark.parametrize(("limits", "is_asked"), [([1], True), ([3, 1], True), ([1, -1], False), ([], False)])
def test_late_uploads_are_refused_only_if_no_saver_keeps_all_files(trainer, tmp_path, monkeypatch, limits, is_asked):
    monkeypatch.setattr(mounts.Mount, "refuse_late_uploads", refuse := Mock())
    trainer.callbacks = [ModelCheckpoint(dirpath=tmp_path, save_top_k=limit) for limit in limits]

    trainer.start()

    assert refuse.called == is_asked


def test_savers_with_a_metric_come_first_and_savers_without_a_folder_get_ours(trainer, tmp_path):
    regular = ModelCheckpoint()
    by_step = ModelCheckpoint(dirpath="steps", monitor="step", mode="max")
    best = ModelCheckpoint(monitor="loss", save_weights_only=True)
    other = OnExceptionCheckpoint()
    trainer.callbacks = [regular, other, by_step, best]

    trainer.start()

    assert trainer.callbacks == [best, other, regular, by_step]
    assert [saver.dirpath for saver in (regular, by_step, best)] == [str(tmp_path), "steps", str(tmp_path / "weights")]


@pytest.mark.parametrize(("resumed", "keeps_score"), [("last.ckpt", True), ("../another run/last.ckpt", False)])
def test_a_saver_that_gets_our_folder_keeps_the_best_score_of_its_own_run(trainer, tmp_path, resumed, keeps_score):
    trainer.callbacks = [ModelCheckpoint(monitor="loss"), ModelCheckpoint(dirpath=tmp_path)]
    trainer.ckpt_path = str(tmp_path / resumed)
    states = {"loss": {"dirpath": "lightning_logs"}, "None": {"dirpath": "moved"}}

    trainer.start(step=10, states=states)

    folder_of_best = str(tmp_path) if keeps_score else "lightning_logs"
    assert states == {"loss": {"dirpath": folder_of_best}, "None": {"dirpath": "moved"}}


@pytest.mark.parametrize(("step", "is_tuners", "stays"), [(0, False, True), (10, False, False), (10, True, True)])
def test_only_a_resume_skips_the_search_for_the_learning_rate(trainer, step, is_tuners, stays):
    trainer.callbacks = [LearningRateFinder(_early_exit=is_tuners)]
    trainer.start(step=step)
    assert bool(trainer.callbacks) == stays


@pytest.mark.parametrize(
    ("name", "key", "is_reported"),
    [("a.ckpt", "optimizer_states", True), ("a.ckpt", "state_dict", False), ("a.pt", "optimizer_states", False)],
)
def test_the_launcher_hears_only_of_saves_that_can_resume(trainer, tmp_path, monkeypatch, name, key, is_reported):
    monkeypatch.setattr(saved_work, "note", note := Mock())
    trainer.start()

    trainer.strategy.checkpoint_io.save_checkpoint(NEW | {"global_step": 7, key: []}, tmp_path / name)

    assert note.call_args_list == [call(tmp_path, 7)] * is_reported
