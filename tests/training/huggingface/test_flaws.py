"""Which folder Transformers resumes from, and which one our callback may delete."""

from __future__ import annotations

import errno
import json
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from rdzv_training.folders.mounts import Mount
from rdzv_training.huggingface.files import latest, marks
from rdzv_training.huggingface.files.flaws import SENTINEL, STATE, WHOLE_FILE, Contents, choose
from tests.training.trainers.saved_files import COMPLETE, archive, safetensors

SAVED = frozenset({"model.safetensors", "optimizer.pt", "scheduler.pt", "rng_state.pth", STATE})
MARKED = SAVED | {WHOLE_FILE}
BEGUN = frozenset({"model.safetensors"})
NO_WEIGHTS = SAVED - {"model.safetensors"}
SHARDS = [f"model-0000{number}-of-00002.safetensors" for number in (1, 2)]

CUT = Contents(cut_files=("optimizer.pt",))
CUT_EXTRA = Contents(cut_files=("ema.pt",), least_interval=10)
FIRST_IS_BEST = Contents(best_step=10, least_interval=10)

# The folders by their step, the contents of the newest, the step to resume from, and the step that may be deleted.
SCENES = {
    "an empty folder": ({}, None, None, None),
    "marked checkpoints": ({9: MARKED, 10: MARKED}, None, 10, None),
    "a mark spares the checks": ({10: MARKED}, CUT, 10, None),
    "a killed first save": ({10: BEGUN}, None, None, None),
    "a killed save": ({10: MARKED, 20: BEGUN}, None, 10, 20),
    "a kill before the mark": ({10: MARKED, 20: SAVED}, None, 10, 20),
    "a kill before a callback's file": ({10: MARKED | {"ema.pt"}, 20: SAVED}, None, 10, 20),
    "a kill before the mark, with more ranks": ({5: MARKED, 10: MARKED, 20: SAVED | {"rng_state_1.pth"}}, None, 10, 20),
    "a kill in the second save, with more ranks": ({10: MARKED, 20: SAVED | {"rng_state_1.pth"}}, None, 10, 20),
    "a kill in the second save of DeepSpeed": (
        {10: MARKED | {"global_step10"}, 20: SAVED | {"global_step20"}},
        None,
        10,
        20,
    ),
    "several flawed folders stay": ({10: MARKED, 20: BEGUN, 30: BEGUN}, None, 10, None),
    # A script without our callback has saved.
    "adopted": ({10: SAVED, 20: SAVED}, None, 20, None),
    "adopted with one checkpoint": ({10: SAVED}, None, 10, None),
    "adopted after a kill": ({10: SAVED, 20: BEGUN}, None, 10, None),
    "adopted with a cut file": ({10: SAVED, 20: SAVED}, CUT, 10, None),
    "adopted with a cut extra file": ({10: SAVED | {"ema.pt"}, 20: SAVED | {"ema.pt"}}, CUT_EXTRA, 10, None),
    "adopted without weights": ({10: SAVED, 20: NO_WEIGHTS}, None, 10, None),
    "adopted without an optimizer": ({10: SAVED, 20: SAVED - {"optimizer.pt"}}, None, 10, None),
    "adopted without a scheduler": ({10: SAVED, 20: SAVED - {"scheduler.pt"}}, None, 10, None),
    "adopted without a shard": ({10: SAVED, 20: NO_WEIGHTS | {SHARDS[0]}}, None, 10, None),
    "adopted without the first shard": ({10: SAVED, 20: NO_WEIGHTS | {SHARDS[1]}}, None, 10, None),
    "adopted without an older shard": ({20: NO_WEIGHTS | {"pytorch_model-00001-of-00002.bin"}}, None, None, None),
    "adopted with only a random state": ({10: SAVED, 20: BEGUN | {"rng_state.pth", STATE}}, None, 10, None),
    "adopted after an upgrade": ({10: NO_WEIGHTS | {"pytorch_model.bin"}, 20: NO_WEIGHTS | {*SHARDS}}, None, 20, None),
    "adopted with fewer ranks": ({10: SAVED | {"rng_state_1.pth"}, 20: SAVED}, None, 20, None),
    "adopted with notes of the user": ({10: SAVED | {"scores.json"}, 20: SAVED}, None, 20, None),
    "adopted with save_only_model": ({10: SAVED, 20: BEGUN | {STATE}}, None, 20, None),
    "dropped for two saves": ({10: MARKED, 20: SAVED, 30: SAVED}, None, 30, None),
    "dropped, and killed in the second save": ({10: MARKED, 20: SAVED, 30: BEGUN}, None, 20, None),
    # save_total_limit
    "the previous save is half deleted": ({10: MARKED - {"rng_state.pth"}, 20: SAVED}, None, 20, None),
    "the only save has a cut optimizer": ({20: SAVED}, CUT, None, None),
    "the only save has a cut state": ({20: SAVED}, Contents(cut_files=(STATE,)), None, None),
    "the only save has a cut extra file": ({20: SAVED}, CUT_EXTRA, 20, None),
    "the first save has a cut extra file": ({10: SAVED}, CUT_EXTRA, None, None),
    "an older save is half deleted": ({10: BEGUN | {WHOLE_FILE}, 20: MARKED, 30: SAVED}, None, 20, 30),
    "two earlier saves are whole": ({10: MARKED, 20: MARKED, 30: SAVED | {"ema.pt"}}, None, 20, 30),
    "only the best is left": ({10: MARKED | {"ema.pt"}, 40: SAVED}, FIRST_IS_BEST, 40, None),
    "the best and half of the previous": ({10: MARKED, 30: BEGUN | {WHOLE_FILE}, 40: SAVED}, FIRST_IS_BEST, 40, None),
    "the best and the previous": ({10: MARKED, 30: MARKED, 40: SAVED}, FIRST_IS_BEST, 30, 40),
    "the best is the previous": ({10: MARKED, 20: SAVED}, FIRST_IS_BEST, 10, 20),
    "the best is the previous, and has fewer files": (
        {1: MARKED, 10: MARKED, 40: SAVED | {"ema.pt"}},
        FIRST_IS_BEST,
        10,
        40,
    ),
    "the best is the previous of several": ({1: MARKED, 10: MARKED, 40: SAVED}, FIRST_IS_BEST, 10, 40),
    # enable_jit_checkpoint
    "a killed save at SIGTERM": ({10: MARKED, 15: SAVED | {SENTINEL}}, None, 10, 15),
    "it has cut a marked checkpoint": ({10: MARKED, 20: MARKED | {SENTINEL}}, CUT, 10, 20),
    "it has not harmed a marked checkpoint": ({10: MARKED, 20: MARKED | {SENTINEL}}, None, 20, None),
}


@pytest.mark.parametrize(("folders", "newest", "resumed", "deletable"), SCENES.values(), ids=SCENES)
def test_the_latest_folder_without_a_flaw_is_chosen(folders, newest, resumed, deletable):
    def contents_of(step):
        return newest if newest and step == max(folders) else Contents()

    choice = choose(sorted(folders), folders.get, contents_of)

    assert (choice.step, choice.interrupted_step) == (resumed, deletable)
    assert sorted(choice.flaws) == [step for step in folders if step > (resumed or 0)]
    assert choice.is_marked == (WHOLE_FILE in folders.get(resumed, ()))


def save(folder: Path, step: int | str, *, is_marked: bool = False, **state) -> Path:
    checkpoint = folder / f"checkpoint-{step}"
    checkpoint.mkdir(parents=True)
    (checkpoint / "model.safetensors").write_bytes(safetensors())
    (checkpoint / "optimizer.pt").write_bytes(archive(COMPLETE))
    (checkpoint / STATE).write_text(json.dumps({"global_step": step, **state}))
    if is_marked:
        marks.mark(checkpoint)
    return checkpoint


def content_of(name: str, step: int, contents: Contents) -> bytes:
    if name in contents.cut_files:
        return b""
    if name == STATE:
        state = {"global_step": step, "best_model_checkpoint": f"checkpoint-{contents.best_step}"}
        return json.dumps(state | {"save_steps": contents.least_interval, "epoch": 1.0}).encode()
    return safetensors() if name.endswith(".safetensors") else archive(COMPLETE)


@pytest.mark.parametrize(("folders", "newest", "resumed", "deletable"), SCENES.values(), ids=SCENES)
@pytest.mark.usefixtures("any_mount")
def test_real_files_lead_to_the_same_choice_as_their_description(tmp_path, folders, newest, resumed, deletable):
    for step, names in folders.items():
        contents = newest if newest and step == max(folders) else Contents()
        checkpoint = tmp_path / f"checkpoint-{step}"
        checkpoint.mkdir()
        for name in names.union(contents.cut_files):
            (checkpoint / name).write_bytes(content_of(name, step, contents))

    choice = latest.choose_in(tmp_path, Mount(tmp_path))

    assert (choice.step, choice.interrupted_step) == (resumed, deletable)


@pytest.mark.parametrize(
    ("start", "folders", "resumed", "deletable"),
    [
        pytest.param("10", {}, None, None, id="no save yet"),
        pytest.param("10", {10: BEGUN}, None, 10, id="a killed first save"),
        pytest.param("10", {10: SAVED}, None, 10, id="a kill before the first mark"),
        pytest.param("10", {4: SAVED}, None, 4, id="that of a save at a notice"),
        pytest.param("10", {10: MARKED}, 10, None, id="a kill after the first mark"),
        pytest.param("10", {10: SAVED, 20: SAVED}, 20, None, id="the script has dropped our callback"),
        pytest.param("10", {20: SAVED}, 20, None, id="it has dropped it, and keeps only one save"),
        pytest.param("", {10: SAVED}, 10, None, id="a kill has left the start's mark empty"),
    ],
)
def test_after_a_marked_start_the_first_save_needs_a_mark(tmp_path, start, folders, resumed, deletable):
    (tmp_path / marks.START_FILE).write_text(start)
    for step, names in folders.items():
        checkpoint = tmp_path / f"checkpoint-{step}"
        checkpoint.mkdir()
        for name in names:
            (checkpoint / name).write_bytes(content_of(name, step, Contents()))

    choice = latest.choose_in(tmp_path, Mount(tmp_path))

    assert (choice.step, choice.interrupted_step) == (resumed, deletable)


def test_only_the_trainers_own_names_count(tmp_path, caplog):
    for step in (9, 10, "best", "20-exported", "020", "20.tar"):
        save(tmp_path, step, is_marked=True)

    assert latest.latest_checkpoint(tmp_path) == f"{tmp_path}/checkpoint-10"
    assert not caplog.text


@pytest.mark.parametrize("name", ["model.safetensors", "optimizer.pt", STATE, "ema.pt", "rng_state.pth"])
@pytest.mark.usefixtures("any_mount")
def test_a_folder_with_a_cut_file_is_skipped_with_a_warning(tmp_path, caplog, name):
    previous = save(tmp_path, 10)
    for extra in ("ema.pt", "rng_state.pth"):
        (previous / extra).write_bytes(archive(COMPLETE))
    (save(tmp_path, 20) / name).write_bytes(b"")

    assert latest.latest_checkpoint(tmp_path) == f"{tmp_path}/checkpoint-10"
    assert caplog.messages == [f"Not resuming from {tmp_path}/checkpoint-20, because its {name} is cut short."]


WEIGHTS = ["model.safetensors", "adapter_model.safetensors", "pytorch_model.bin", "adapter_model.bin"]
OPTIMIZERS = ["optimizer.pt", "optimizer.bin"]


@pytest.mark.parametrize("name", [*WEIGHTS, *OPTIMIZERS, "scheduler.pt", "trained_weights.pt"])
def test_even_the_only_checkpoint_is_skipped_if_an_essential_file_is_cut(tmp_path, name):
    (save(tmp_path, 20) / name).write_bytes(b"")
    assert latest.latest_checkpoint(tmp_path) is None


@pytest.mark.parametrize("weights", [*WEIGHTS, "pytorch_model_fsdp_0"])
@pytest.mark.parametrize("optimizer", [*OPTIMIZERS, "optimizer_0", "global_step10"])
def test_weights_and_optimizer_are_required_under_each_of_their_names(weights, optimizer):
    def resumed_without(*missing):
        folders = {10: names, 20: names.difference(missing)}
        return choose([10, 20], folders.get, lambda _: Contents()).step

    names = frozenset({weights, optimizer, "scheduler.pt", STATE})
    assert (resumed_without(), resumed_without(weights), resumed_without(optimizer)) == (20, 10, 10)


@pytest.mark.usefixtures("any_mount")
def test_the_other_files_of_a_user_may_have_any_content(tmp_path, caplog):
    checkpoint = save(tmp_path, 10)
    (checkpoint / "scores.json").write_text("{}\n{}\n")
    (checkpoint / "tokens.bin").write_bytes(bytes(100))
    (checkpoint / "exported.pt").mkdir()

    assert latest.latest_checkpoint(tmp_path) == str(checkpoint)
    assert not caplog.text


@pytest.mark.parametrize(
    ("state", "resumed"),
    [
        ({"save_steps": 10, "epoch": 0.2}, 10),
        ({"save_steps": 5, "epoch": 0.2}, 20),
        ({"save_steps": 10, "epoch": 4.0}, 10),  # an epoch of 5 steps fits too
        ({"save_steps": 20, "epoch": 4.0}, 20),  # the best step shows that it saves by epochs
        ({"save_steps": 20, "epoch": 5.0}, 10),  # the best step fits neither
        ({"save_steps": 500, "epoch": 2.0}, 10),
        ({"save_steps": 500, "epoch": 4.0}, 20),
        ({"save_steps": 3, "epoch": 2.0}, 10),
        ({"save_steps": 3, "epoch": 1.0, "max_steps": 20}, 20),
        ({"save_steps": 10, "epoch": 1.0, "max_steps": 20}, 10),
        ({"save_steps": 3, "epoch": 2.0, "max_steps": 20}, 10),
        ({"save_steps": 10, "epoch": 3.3}, 10),
        ({"save_steps": 3, "epoch": 3.3}, 20),
        ({"save_steps": 10, "epoch": None}, 20),
    ],
)
def test_the_trainers_state_says_whether_the_best_is_the_previous_save(tmp_path, state, resumed):
    save(tmp_path, 10, is_marked=True)
    save(tmp_path, 20, best_model_checkpoint="before/a/move/checkpoint-10", **state)

    assert latest.choose_in(tmp_path, Mount(tmp_path)).step == resumed


def test_the_only_checkpoint_counts_if_it_is_the_last_and_the_best(tmp_path):
    checkpoint = save(tmp_path, 22, best_model_checkpoint="checkpoint-22", save_steps=4, epoch=1.0, max_steps=22)
    (checkpoint / "rng_state.pth").write_bytes(b"")

    assert latest.latest_checkpoint(tmp_path) == str(checkpoint)


def test_a_reader_looks_again_if_the_live_job_replaces_its_checkpoint(tmp_path, monkeypatch):
    def replace_first(path):
        monkeypatch.undo()
        path.rename(tmp_path / "checkpoint-20")
        raise FileNotFoundError

    save(tmp_path, 10, is_marked=True)
    monkeypatch.setattr(latest, "list_folder", lambda folder: [folder / "checkpoint-10"])
    monkeypatch.setattr(marks.os, "listdir", replace_first)

    assert latest.latest_checkpoint(tmp_path) == f"{tmp_path}/checkpoint-20"


def test_a_reader_looks_again_if_the_live_job_completes_the_checkpoint_that_it_has_skipped(tmp_path, monkeypatch):
    def list_and_complete(checkpoint):
        monkeypatch.undo()
        marks.mark(checkpoint)
        return BEGUN

    checkpoint = save(tmp_path, 10)
    monkeypatch.setattr(latest, "list_names", list_and_complete)

    assert latest.latest_checkpoint(tmp_path) == str(checkpoint)


def test_a_kill_in_our_deletion_leaves_nothing_that_looks_complete(tmp_path, monkeypatch):
    checkpoint = save(tmp_path, 10, is_marked=True)
    monkeypatch.setattr(marks.shutil, "rmtree", lambda *_, **__: None)

    marks.delete(checkpoint)

    assert latest.latest_checkpoint(tmp_path) is None


@pytest.mark.parametrize(("written_at", "is_older"), [([], False), ([1, 4], True), ([1, 5], False), ([6], False)])
def test_a_folder_from_before_the_mark_is_told_from_an_interrupted_save(tmp_path, written_at, is_older):
    marked, later = tmp_path / "checkpoint-10", tmp_path / "checkpoint-20"
    for path, seconds in [(marked / WHOLE_FILE, 5), *((later / str(seconds), seconds) for seconds in written_at)]:
        path.parent.mkdir(exist_ok=True)
        path.touch()
        os.utime(path, (seconds, seconds))
    later.mkdir(exist_ok=True)

    assert marks.is_older_than_mark(later, marked / WHOLE_FILE) is is_older


def test_a_link_has_its_own_age_and_needs_no_target(tmp_path):
    later = tmp_path / "checkpoint-20"
    later.mkdir()
    (later / "model.safetensors").symlink_to("moved")
    os.utime(later / "model.safetensors", (1, 1), follow_symlinks=False)

    assert marks.is_older_than_mark(later, save(tmp_path, 10, is_marked=True) / WHOLE_FILE)


def test_a_file_with_the_name_of_a_checkpoint_is_skipped_and_kept(tmp_path):
    checkpoint = save(tmp_path, 10, is_marked=True)
    (tmp_path / "checkpoint-20").touch()

    marks.delete(tmp_path / "checkpoint-20")

    assert latest.latest_checkpoint(tmp_path) == str(checkpoint)
    assert (tmp_path / "checkpoint-20").exists()


def test_a_folder_that_a_frozen_worker_holds_does_not_fail_the_deletion(tmp_path, monkeypatch):
    checkpoint = save(tmp_path, 10)

    with monkeypatch.context() as patch:
        patch.setattr(os, "rmdir", Mock(side_effect=OSError(errno.ENOTEMPTY, "in use")))
        marks.delete(checkpoint)

    assert not list(checkpoint.iterdir())


def test_a_deletion_does_not_follow_a_link(tmp_path):
    target = save(tmp_path / "elsewhere", 10)
    (tmp_path / "checkpoint-10").symlink_to(target)

    marks.delete(tmp_path / "checkpoint-10")

    assert (target / STATE).exists()
