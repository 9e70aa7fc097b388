"""Which of Lightning's two packages our callbacks take."""

from __future__ import annotations

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from rdzv_launcher.worker.refusal import TrainingRefused
from rdzv_training.lightning.resume import packages
from tests.jobs.launcher import TRAINERS, python_path

NEW, OLD = "lightning", "pytorch_lightning"


@pytest.mark.parametrize(
    ("imported", "lazy", "installed", "chosen"),
    [
        ([], [], [NEW, OLD], NEW),
        ([], [], [OLD], OLD),
        ([], [], [], NEW),
        ([OLD], [], [NEW, OLD], OLD),
        ([OLD, NEW], [], [NEW, OLD], NEW),
        ([], [f"{OLD}.callbacks"], [NEW, OLD], OLD),
        ([], [OLD, NEW], [NEW, OLD], NEW),
        ([NEW], [OLD], [NEW, OLD], NEW),  # a library may never use its lazy import
        ([], [OLD], [NEW], NEW),
    ],
)
def test_the_package_of_the_script_is_chosen(monkeypatch, imported, lazy, installed, chosen):
    monkeypatch.setattr(packages, "sys", SimpleNamespace(modules=imported, lazy_modules=lazy))
    monkeypatch.setattr(packages, "find_spec", lambda package: package in installed)
    assert packages.choose_package() == chosen


def make_subclass_of(package: str) -> object:
    return type("Own", (type("Base", (), {"__module__": f"{package}.base"}),), {})()


def test_only_a_trainer_of_the_other_package_is_refused():
    packages.require_same_package(make_subclass_of(OLD), make_subclass_of(OLD))
    with pytest.raises(TrainingRefused, match=f"package {OLD}, but Own has taken the package {NEW}"):
        packages.require_same_package(make_subclass_of(OLD), make_subclass_of(NEW))


OURS = "from rdzv_core.worker.lightning import AtomicCheckpoints, RendezvousCallback"
TRAINING = """
from pytorch_lightning.demos.boring_classes import BoringModel
pl.Trainer(max_steps=1, logger=False, callbacks=[AtomicCheckpoints("run"), RendezvousCallback()]).fit(BoringModel())
print("TRAINED")
"""


@pytest.mark.needs_torch
@pytest.mark.needs_trainers
@pytest.mark.before_release
@pytest.mark.timeout(600)
@pytest.mark.skipif(TRAINERS.name == "trainers-oldest", reason="it has only one of the packages")
@pytest.mark.parametrize(
    ("imports", "words"),
    [
        (f"lazy import {OLD} as pl\n{OURS}", "TRAINED"),
        (f"{OURS}\nimport {OLD} as pl", f"Import {OLD} before rdzv_core.worker.lightning"),
    ],
    ids=["lazy", "late"],
)
def test_a_lazy_import_trains_and_a_late_import_names_its_remedy(tmp_path, imports, words):
    variables = {**os.environ, "PYTHONPATH": python_path(TRAINERS)}
    command = [sys.executable, "-c", imports + TRAINING]
    ended = subprocess.run(command, env=variables, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert words in ended.stdout + ended.stderr
