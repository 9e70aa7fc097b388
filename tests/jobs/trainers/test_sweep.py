"""Our resume keeps its promise after a kill at each file operation, and is compared with each trainer's own.

``RDZV_TEST_RELEASE=COMMIT`` tests an earlier release instead. With ``-rP``, pytest shows the counts.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.jobs.launcher import TRAINERS, python_path
from tests.jobs.trainers.sweep.setups import SETUPS
from tests.jobs.trainers.sweep.verdicts import Restart, Verdict, judge

ROOT = Path(__file__).parents[3]
IS_OLDEST = TRAINERS.name == "trainers-oldest"
WAITS_FOR_SAVES = "The training waits for each save"
"""With the oldest Lightning, we turn saves in the background off, and say so."""


class Known(NamedTuple):
    """A kind of restart that is not ideal. Each is under Limits in docs/internals/checkpoints.md."""

    verdicts: set[Verdict]
    setups: str
    """A regular expression for their whole names."""
    reason: str


KNOWN = {
    "lightning": [
        Known(
            {Verdict.IS_REFUSED},
            r".*(another folder|another extension|subfolder in the name).*|(moved, )?a slash in a metric(, link)?",
            "We look only for *.ckpt directly in one folder.",
        ),
        Known({Verdict.IS_REFUSED}, "adopted, the default folder.*", "The run has saved where we do not look."),
        Known(
            {Verdict.STARTS_OVER_SILENTLY},
            "a slash in a metric, last",
            "The first save was interrupted between its file in a subfolder and its last.ckpt.",
        ),
        Known({Verdict.IS_REFUSED}, "only weights.*", "No restart could resume."),
        Known({Verdict.IS_REFUSED}, "never resumes", "The script would start over."),
        Known(
            {Verdict.FAILS},
            "best weights, then last|a slash in a metric, link",
            "The folder has only weights, or only a broken link. Lightning alone starts over.",
        ),
        Known(
            {Verdict.GOES_BACK_SILENTLY},
            "a save at an exception elsewhere",
            "We miss the one save that the fault itself has caused. It may contain half an update.",
        ),
    ],
    "transformers": [
        Known({Verdict.SKIPS_A_SAVE}, ".*", "Without its mark, nothing shows that our save has reached the disk."),
        Known({Verdict.IS_REFUSED}, "never resumes", "The script would start over."),
        Known({Verdict.IS_REFUSED}, "limit 2, only the model", "A restart would reset the optimizer."),
        Known(
            {Verdict.TAKES_INCOMPLETE, Verdict.GOES_BACK},
            "limit 1, the first is best",
            "After the last step, the trainer itself deletes all but the best checkpoint.",
        ),
        Known(
            {Verdict.FAILS},
            "two ranks, own disks",
            "Only one node has marked its checkpoint, so the nodes would resume from different steps.",
        ),
    ],
}

IN_CI = {
    "lightning": ["last, then best weights", "defaults, link", "a slash in a metric", "home", "never resumes"],
    "transformers": [
        "limit 2, the first is best",
        "adopted before a callback's file",
        "jit before the optimizer",
        "copied without empty files",
        "never resumes",
    ],
}


def is_possible(trainer: str, name: str) -> bool:
    """The oldest trainers lack some settings. On CPUs, Transformers 4 cannot load an optimizer on several ranks."""
    lacking = {"lightning": "save_on_exception", "transformers": "jit|two ranks"}
    return not (IS_OLDEST and re.search(lacking[trainer], name))


def shares():
    for trainer, setups in SETUPS.items():
        yield pytest.param(trainer, IN_CI[trainer], id=f"{trainer}-quick")

        others = [name for name in setups if name not in IN_CI[trainer]]
        marks = [pytest.mark.exhaustive, pytest.mark.needs_history]
        for part in range(2):
            yield pytest.param(trainer, others[part::2], id=f"{trainer}-part-{part}", marks=marks)


def run_sweep(trainer: str, names: list[str], folder: Path) -> list[Restart]:
    command = [sys.executable, "-m", "tests.jobs.trainers.sweep", trainer, folder, *names]
    if release := os.environ.get("RDZV_TEST_RELEASE"):
        command.append(f"--release={release}")
    variables = {**os.environ, "PYTHONPATH": f"{python_path(TRAINERS)}:{ROOT}", "OMP_NUM_THREADS": "1"}

    subprocess.run(command, cwd=folder, env=variables, check=True)
    return [Restart(**json.loads(line)) for line in (folder / "restarts.jsonl").read_text().splitlines()]


def is_known(trainer: str, restart: Restart, verdict: Verdict) -> bool:
    return any(verdict in known.verdicts and re.fullmatch(known.setups, restart.setup) for known in KNOWN[trainer])


@pytest.mark.needs_torch
@pytest.mark.needs_trainers
@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("trainer", "names"), list(shares()))
def test_a_restart_loses_at_most_the_interrupted_save(tmp_path, trainer, names):
    names = [name for name in names if is_possible(trainer, name)]

    restarts = run_sweep(trainer, names, tmp_path)

    found = [(restart, verdict) for restart in restarts for verdict in judge(restart)]
    print(f"{len(restarts)} restarts:", dict(Counter(verdict.name for _, verdict in found)))
    assert {restart.setup for restart in restarts} == set(names)
    faults = [f"{verdict.value}: {restart}" for restart, verdict in found if not is_known(trainer, restart, verdict)]
    assert not faults, "\n".join(faults)

    # A job that has ended resumes from its last save, and the warnings are not for a healthy job.
    for restart in restarts:
        is_troubled = any(is_known(trainer, restart, verdict) for verdict in judge(restart) - {Verdict.SKIPS_A_SAVE})
        if restart.kill == "the end" and not is_troubled and restart.setup not in ("a cut file", "power loss"):
            assert not judge(restart), restart
            expected = [WAITS_FOR_SAVES] if IS_OLDEST and "background" in restart.setup else []
            assert [text.partition(",")[0] for text in restart.warnings] == expected, restart


SOUND = Restart(
    setup="any",
    kill="any",
    before=[4, 6, 8],
    last_finished_save=6,
    rollback_to=None,
    began_alone=8,
    began=8,
    error=None,
    warnings=[],
    after=[6, 8, 10],
)


@pytest.mark.parametrize(
    ("changes", "verdicts"),
    [
        ({}, []),
        ({"began": 6}, ["SKIPS_A_SAVE"]),
        ({"began": 4}, ["GOES_BACK_SILENTLY"]),
        ({"began": 4, "warnings": ["text"], "after": [4, 6]}, ["DESTROYS", "GOES_BACK"]),
        ({"began": 0, "last_finished_save": 0, "began_alone": 0, "after": [4, 6, 8]}, ["STARTS_OVER_SILENTLY"]),
        ({"before": [4, 6]}, ["TAKES_INCOMPLETE"]),
        ({"began": None}, ["FAILS"]),
        ({"began": None, "error": "TrainingRefused: text", "after": [4, 6, 8]}, ["IS_REFUSED"]),
        ({"began": None, "error": "TrainingRefused: text"}, ["DESTROYS"]),
        ({"began": None, "began_alone": None}, []),
        ({"rollback_to": 4}, ["WRONG_ROLLBACK"]),
    ],
)
def test_each_verdict_can_be_reached(changes, verdicts):
    assert sorted(verdict.name for verdict in judge(replace(SOUND, **changes))) == verdicts
