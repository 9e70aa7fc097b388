"""``~`` means the home folder, and what 0.1.23 has saved below a folder named ``~`` still resumes."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from rdzv_core.worker.checkpoints import Checkpoints, find_latest
from rdzv_training.folders import home_folder
from rdzv_training.huggingface.files import latest as huggingface_latest
from rdzv_training.huggingface.files import marks
from rdzv_training.lightning.files import latest as lightning_latest
from tests.training.trainers.saved_files import COMPLETE, archive


@pytest.fixture(autouse=True)
def _own_home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)


def write(folder: Path) -> None:
    (folder / "state").touch()


def save_with_the_class(folder: Path, step: int) -> None:
    checkpoints = Checkpoints(folder, write, every=None)
    checkpoints.save(step)
    checkpoints.finish()


def save_as_lightning(folder: Path, step: int) -> None:
    path = folder / f"{step}.ckpt"
    path.write_bytes(archive(COMPLETE))
    os.utime(path, (step, step))


def save_as_transformers(folder: Path, step: int) -> None:
    marks.checkpoint_of(folder, step).mkdir()
    marks.mark(marks.checkpoint_of(folder, step))


for_each_saver = pytest.mark.parametrize(
    ("save", "find"),
    [
        (save_with_the_class, find_latest),
        (save_with_the_class, lambda folder: Checkpoints(folder, write, every=None).latest),
        (save_as_lightning, lightning_latest.latest_checkpoint),
        (save_as_transformers, huggingface_latest.latest_checkpoint),
    ],
)


@for_each_saver
@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ({"home": 10}, "home"),
        ({"home": 10, "~": None}, "home"),
        ({"~": 10}, "~"),
        ({"home": 10, "~": 20}, "~"),
        ({"home": 20, "~": 10}, "home"),
    ],
)
def test_the_later_checkpoint_of_both_folders_is_found(tmp_path, save, find, steps, expected):
    for name, step in steps.items():
        (tmp_path / name / "run").mkdir(parents=True)
        if step:
            save(tmp_path / name / "run", step)

    assert Path(find("~/run")).parent == tmp_path / expected / "run"
    assert (tmp_path / "~").exists() == ("~" in steps)


@pytest.fixture
def _closed_home(tmp_path, monkeypatch):
    """Imitate a home folder without permissions, because root may enter any folder."""

    def refusing(method):
        def call(path, *args, **kwargs):
            if tmp_path / "home" in path.parents:
                raise PermissionError(path)
            return method(path, *args, **kwargs)

        return call

    for name in ("stat", "mkdir"):
        monkeypatch.setattr(Path, name, refusing(getattr(Path, name)))


@for_each_saver
@pytest.mark.usefixtures("_closed_home")
def test_a_job_of_0_1_23_resumes_if_the_home_folder_is_closed(tmp_path, save, find):
    (tmp_path / "~/run").mkdir(parents=True)
    save(tmp_path / "~/run", 10)

    assert Path(find("~/run")).parent == tmp_path / "~/run"


@pytest.mark.usefixtures("_closed_home")
@pytest.mark.parametrize(
    "start",
    [
        lambda folder: save_with_the_class(folder, 10),
        lightning_latest.latest_checkpoint,
        huggingface_latest.latest_checkpoint,
    ],
)
def test_a_new_job_fails_if_the_home_folder_is_closed(tmp_path, start):
    with pytest.raises(PermissionError):
        start("~/run")
    assert not (tmp_path / "~").exists()


def test_a_new_job_saves_in_the_home_folder(tmp_path):
    save_with_the_class("~/run", 10)

    assert find_latest(tmp_path / "home/run") is not None
    assert not (tmp_path / "~").exists()


def test_a_job_of_0_1_23_goes_on_in_its_folder_and_says_so(tmp_path):
    save_with_the_class(tmp_path / "~/run", 10)

    save_with_the_class("~/run", 20)

    assert find_latest(tmp_path / "~/run").name.startswith("step-000000020")
    assert not (tmp_path / "home").exists()


@pytest.mark.parametrize(("old_step", "warns"), [(10, True), (None, False)])
def test_a_checkpoint_of_0_1_23_is_not_left_silently(tmp_path, monkeypatch, old_step, warns):
    warnings = []
    monkeypatch.setattr(home_folder.logger, "warning", lambda text, *values: warnings.append(text % values))
    (tmp_path / "~/run").mkdir(parents=True)
    save_with_the_class(tmp_path / "home/run", 20)
    if old_step:
        save_with_the_class(tmp_path / "~/run", old_step)

    find_latest("~/run")

    assert any(f"and not {tmp_path}/~/run" in warning for warning in warnings) == warns


def test_a_link_to_the_home_folder_is_no_second_folder(tmp_path):
    (tmp_path / "home/run").mkdir(parents=True)
    (tmp_path / "~").symlink_to("home")
    assert home_folder.find_unexpanded("~/run") is None
