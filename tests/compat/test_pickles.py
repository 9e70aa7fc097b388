"""What an earlier release has pickled opens whole. A checkpoint may hold a callback among its hyperparameters."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.compat.releases import LATEST, MARKS, RELEASES, run
from tests.jobs.launcher import TRAINERS, python_path
from tests.tiers import before_release

pytestmark = MARKS

PICKLES = Path(__file__).with_name("pickles.py")
PROMISED = RELEASES[RELEASES.index("57c7267") :]


@pytest.mark.parametrize("commit", [*map(before_release, PROMISED[:-1]), LATEST])
def test_events_and_other_values_have_all_their_fields(release, commit, tmp_path):
    written = run(release(commit).python, PICKLES, "write", "values", cwd=tmp_path)
    assert {"Account", "Notice", "RendezvousTimeoutError", "RoundStalled"} <= set(written.split())
    assert run(sys.executable, PICKLES, "read", "values", cwd=tmp_path) == ""


@pytest.mark.before_release
@pytest.mark.needs_trainers
@pytest.mark.timeout(0)  # it may be the first to install all these releases; each command has a deadline
def test_callbacks_have_all_their_attributes_and_see_patches(release, tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", python_path(TRAINERS))
    for commit in PROMISED:
        run(release(commit).python, PICKLES, "write", "callbacks", cwd=tmp_path)
    assert run(sys.executable, PICKLES, "read", "callbacks", cwd=tmp_path) == ""


@pytest.mark.before_release
def test_the_notice_and_the_news_of_a_handler_of_0_1_21_load(release, tmp_path):
    write = (
        "import pickle; from rdzv_engine.machine import news, register; from rdzv_engine.node.workers import Deadline\n"
        "values = Deadline(*Deadline._fields), news.News(restart=register.Restart.LOSS, had_gpu_fault=True)\n"
        "open('values', 'wb').write(pickle.dumps(values)); print(values)"
    )
    written = run(release("43817b82").python, "-c", write, cwd=tmp_path)
    loaded = run(sys.executable, "-c", "import pickle; print(pickle.load(open('values', 'rb')))", cwd=tmp_path)
    written_fields, loaded_fields = ({part.rstrip(")\n") for part in text.split(", ")} for text in (written, loaded))
    assert loaded_fields >= written_fields  # later releases have added fields
