"""A restart that finds none of its job's saves is refused, and the healthy jobs that look most like it are not."""

from __future__ import annotations

import os
import shutil
import socket
import sys
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from rdzv_core.api import SavedWork
from rdzv_core.worker.checkpoints import Checkpoints
from rdzv_launcher.sampling.saves import KnownSaves
from rdzv_launcher.worker import time_stamps
from rdzv_launcher.worker.refusal import TrainingRefused
from rdzv_launcher.worker.saves_memory import LauncherSaves
from rdzv_training.checkpoints import saved_work

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

NOW = 1_799_491_619
"""2027-01-09 10:46:59 UTC. The times in the names of folders are compared with it."""


class Launcher:
    """The launcher's side of the rounds. This process is its worker, and the test answers for the history."""

    def __init__(self) -> None:
        self.saves = KnownSaves()
        self.saves.take_recall(self._recall)
        self.asked_after: list[int] = []
        self.answer: Callable[[SavedWork | None], None] = lambda _: None
        self._memory: LauncherSaves | None = None
        self._round = 0
        self._folder = ""

    def begin_round(self, *, node_rank: int = 0, is_answered: bool = True) -> None:
        self.close()
        self._memory = LauncherSaves("job")
        self._round += 1
        handler = SimpleNamespace(round=self._round, local_addr="10.0.0.3")
        self.saves.begin(handler, node_rank, self._memory)
        if is_answered and node_rank == 0:
            self.answer(None)

    def _recall(self, rounds: range, answer: Callable[[SavedWork | None], None]) -> None:
        self.asked_after.append(rounds.start - 1)
        self.answer = answer

    def play(self, story: str) -> None:
        """``|`` is a new round, ``a:0`` a training in the folder ``a`` after step 0, ``10`` a save, ``.`` the end."""
        for word in story.split():
            if word == "|":
                self.begin_round()
            elif word == ".":
                saved_work.finish(Path(self._folder))
            elif ":" in word:
                self._folder, step = word.split(":")
                saved_work.begin(Path(self._folder), int(step))
            else:
                saved_work.note(Path(self._folder), int(word))

    def close(self) -> None:
        memory, self._memory = self._memory, None
        if memory is not None:
            memory.close()


@pytest.fixture
def launcher(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Launcher]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "job")
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setattr(saved_work, "_trainings", {})
    monkeypatch.setattr(saved_work, "hide_start_time", lambda text, _: time_stamps.hide_start_time(text, NOW))
    launcher = Launcher()
    yield launcher
    launcher.close()


def saved_elsewhere() -> SavedWork:
    """What another node has saved in the folder ``a``."""
    checksums = {"folder_checksum": zlib.crc32(os.fsencode(Path("a").absolute())), "pattern_checksum": zlib.crc32(b"a")}
    return SavedWork(**checksums, first_step=0, step=30, save_count=3, saved_at=5.0, host="gpu-2")


@pytest.mark.parametrize(
    ("before", "restart"),
    [
        pytest.param("| a:0 10 20", "a:0", id="the folder is empty"),
        pytest.param("| a:0 10", "a:0", id="the only save is missing"),
        pytest.param("| a:4 8 12", "a:4", id="it always resumes from one checkpoint"),
        pytest.param("| a:4 8 | a:4 8", "a:4", id="it does so after each single save"),
        pytest.param("| a:300 400", "a:0", id="a requeued job finds nothing"),
        pytest.param("| a:300 400", "a:100", id="a requeued job finds an old copy"),
        pytest.param("| a:0 10 20 | a:20", "a:0", id="the last round has not saved"),
        pytest.param("| a:0 10 20 |", "a:0", id="the last round has not begun to train"),
        pytest.param("| a:0 10 b:0 10", "b:0", id="the second phase starts over"),
        pytest.param("| a:0 10 . 20", "a:0", id="it has trained on after its end"),
        pytest.param("| a:0 10 . a:10", "a:0", id="a second fit has begun"),
        pytest.param("| out/2027-01-09/10-46-59/a:0 10", "out/2027-01-09/10-47-03/a:0", id="Hydra's folder"),
        pytest.param("| run-20270109_2359:0 10", "run-20270110_0001:0", id="a time in the name"),
        pytest.param("| run-1799491619:0 10", "run-1799491680:0", id="seconds since 1970 in the name"),
    ],
)
def test_a_restart_without_any_save_of_its_job_is_refused(launcher: Launcher, before: str, restart: str):
    launcher.play(f"{before} |")
    with pytest.raises(TrainingRefused):
        launcher.play(restart)


@pytest.mark.parametrize(
    ("story", "step"),
    [
        pytest.param("| a:0 10 20 | a:20", 20, id="it resumes"),
        pytest.param("| a:0 10 20 | a:30", 30, id="the last save was not reported"),
        pytest.param("| a:0 10 20 30 | a:10", 10, id="two saves are damaged"),
        pytest.param("| a:0 10 20 | a:20 30 | a:20 30 | a:10", 10, id="it goes back to a save of an earlier round"),
        pytest.param("| a:300 400 | a:300", 300, id="the first save of a requeued job is damaged"),
        pytest.param("| a:300 400 400 | a:300", 300, id="that save had two files"),
        pytest.param("| a:0 | a:0", 0, id="nothing was saved"),
        pytest.param("| a:0 0 | a:0", 0, id="only step 0 was saved"),
        pytest.param("| a:300 | a:0", 0, id="only an earlier job has saved"),
        pytest.param("| a:0 10 20 | b:0", 0, id="a second phase has its own folder"),
        pytest.param("| a:0 10 20 a:0", 0, id="a second training follows in the same round"),
        pytest.param("| a:0 10 20 a:20 30 40 | a:20", 20, id="it goes back to the end of its first fit"),
        pytest.param("| a:0 10 b:0 10 | a:0 10 b:0", 0, id="the script repeats all its folds"),
        pytest.param("| a:0 10 20 . | | a:0", 0, id="a sweep has deleted the checkpoints of its last trial"),
        pytest.param("| 20270109-104659:0 10 . | 20270109-104703:0", 0, id="each trial of a sweep has its time"),
        pytest.param("| 20270109-104659:0 10 | 20270109-104703:10", 10, id="it resumes from the last start's folder"),
        pytest.param("| data-2027-01-08:0 10 | data-2027-01-09:0", 0, id="each day's data has a training"),
        pytest.param("| 2026-03-01_00-00-00:0 10 | 2026-03-02_00-00-00:0", 0, id="the times are those of its data"),
        pytest.param("| seed-1700000001:0 10 | seed-1700000002:0", 0, id="a number only looks like a time"),
        pytest.param("| fold-1/a:0 10 | fold-2/a:0", 0, id="the script changes into a directory for each fold"),
    ],
)
def test_a_healthy_job_goes_on_and_reports_where_it_has_begun(launcher: Launcher, story: str, step: int):
    launcher.play(story)
    assert launcher.saves.read().step == step


def test_the_refusal_names_the_step_the_folder_and_both_hosts(launcher: Launcher):
    launcher.begin_round(is_answered=False)
    launcher.answer(saved_elsewhere())

    with pytest.raises(TrainingRefused) as refusal:
        launcher.play("a:0")

    saved = f"has saved step 30 in {Path('a').absolute()} on gpu-2"
    assert f"{saved}, but would begin after step 0 on {socket.gethostname()} (10.0.0.3)." in str(refusal.value)


def move_to_a_spare_in(directory: str, launcher: Launcher, known: SavedWork) -> None:
    os.mkdir(directory)
    os.chdir(directory)
    launcher.begin_round(is_answered=False)
    launcher.answer(known)


def test_a_spare_in_another_directory_is_refused_if_the_folder_is_relative(launcher: Launcher):
    move_to_a_spare_in("home", launcher, saved_elsewhere())

    with pytest.raises(
        TrainingRefused, match=f"in another folder, {Path('a').absolute()}. Give the script an absolute"
    ):
        launcher.play("a:0")


def test_a_spare_in_another_directory_is_refused_if_it_lacks_the_absolute_folder(launcher: Launcher, tmp_path):
    move_to_a_spare_in("home", launcher, saved_elsewhere())

    with pytest.raises(TrainingRefused, match=r"must share that folder.*must call finish\(\)"):
        launcher.play(f"{tmp_path}/a:0")


def test_a_spare_in_another_directory_goes_on_if_its_folder_has_the_saves(launcher: Launcher):
    move_to_a_spare_in("link", launcher, saved_elsewhere())
    launcher.play("a:30")
    assert launcher.saves.read().step == 30


def save_nothing_special(folder: Path) -> None:
    (folder / "state").touch()


@pytest.mark.parametrize(("first_step", "is_refused"), [(1, True), (21, False)])
def test_a_script_may_load_from_the_folder_of_its_last_start(launcher: Launcher, first_step: int, is_refused: bool):
    launcher.play("| 20270109-104659:0 10 20 |")
    checkpoints = Checkpoints("20270109-104703", save_nothing_special, every=None, notice_every=0)

    with pytest.raises(TrainingRefused) if is_refused else nullcontext():
        checkpoints.save(first_step)
        checkpoints.finish()


@pytest.mark.parametrize(("deletes", "is_refused"), [(True, False), (False, True)])
def test_only_the_next_trial_in_an_emptied_folder_ends_a_dropped_trial(launcher: Launcher, deletes, is_refused):
    launcher.begin_round()
    Checkpoints("a", save_nothing_special, every=None).save(40)
    if deletes:
        shutil.rmtree("a")
    Checkpoints("a", save_nothing_special, every=None)

    launcher.begin_round()
    with pytest.raises(TrainingRefused) if is_refused else nullcontext():
        launcher.play("a:0")


def test_a_training_at_step_0_waits_until_the_history_is_read(launcher: Launcher, monkeypatch):
    monkeypatch.setattr("rdzv_launcher.sampling.saves.RECALL_SECONDS", 600.0)
    clock = SimpleNamespace(**vars(time) | {"sleep": lambda _: launcher.answer(saved_elsewhere())})
    monkeypatch.setattr(saved_work, "time", clock)
    launcher.begin_round(is_answered=False)

    with pytest.raises(TrainingRefused):
        launcher.play("a:0")


@pytest.mark.timeout(60)
@pytest.mark.parametrize(("step", "patience"), [(0, 0.05), (30, 600.0)])
def test_a_history_that_never_answers_does_not_stall_a_training(launcher: Launcher, monkeypatch, step, patience):
    monkeypatch.setattr("rdzv_launcher.sampling.saves.RECALL_SECONDS", patience)
    launcher.begin_round(is_answered=False)
    launcher.play(f"a:{step} 40")
    assert launcher.saves.read().step == 40


def test_a_resume_keeps_the_time_and_the_host_of_its_checkpoint(launcher: Launcher):
    launcher.begin_round(is_answered=False)
    launcher.answer(saved_elsewhere())
    launcher.play("a:30")
    assert launcher.saves.read() == saved_elsewhere()

    before = time.time()
    launcher.play("40")
    assert before <= launcher.saves.read().saved_at <= time.time()

    launcher.play("| a:30")
    assert launcher.saves.read().saved_at is None


def test_a_node_that_gets_rank_0_back_prefers_the_reports_of_the_rounds_between(launcher: Launcher):
    launcher.play("| a:0 10")
    launcher.begin_round(node_rank=1)
    assert launcher.saves.read() is None

    launcher.begin_round(is_answered=False)
    launcher.answer(saved_elsewhere())
    assert (launcher.asked_after, launcher.saves.read()) == ([0, 1], saved_elsewhere())


def test_a_save_counts_only_in_the_folder_of_the_training_under_any_name(launcher: Launcher):
    Path("link").symlink_to("a")
    launcher.play("| link:0")

    saved_work.note(Path("a"), 10)
    saved_work.note(Path("best"), 15)

    assert launcher.saves.read().step == 10


def test_a_worker_other_than_rank_0_reports_nothing(launcher: Launcher, monkeypatch):
    monkeypatch.setenv("RANK", "1")
    launcher.play("| a:0 10 20 | a:0")
    assert launcher.saves.read() is None


def test_a_script_without_our_launcher_may_start_over(launcher: Launcher):
    launcher.play("| a:0 10 20 |")
    launcher.close()
    launcher.play("a:0 5")
    assert launcher.saves.read().step == 20
