"""The checkpoint that the wrapper of ``docs/resumable.md`` chooses. ``test_launch_listings.py`` runs it in a job."""

from __future__ import annotations

import re
import runpy
import sys
from pathlib import Path

import pytest

from tests.docs.guides.reader import ROOT, blocks

PAGE = "docs/resumable.md"
FIXED = "output/last.pt"
NUMBERED = re.search(r"a pattern such as `(.+?)`", (ROOT / PAGE).read_text())[1]


@pytest.mark.parametrize(
    ("pattern", "files", "chosen"),
    [
        (FIXED, "", None),
        (FIXED, "last.pt.tmp best.pt", None),
        (FIXED, "last.pt last.pt.tmp second-last.pt", "last.pt"),
        ("output/name/last.pth.tar", "last.pth.tar tmp.pth.tar checkpoint-10.pth.tar", "last.pth.tar"),
        (NUMBERED, "", None),
        (NUMBERED, "checkpoint_90.pt checkpoint_110.pt checkpoint_100.pt", "checkpoint_110.pt"),
        (NUMBERED, "checkpoint_0090.pt checkpoint_0100.pt", "checkpoint_0100.pt"),
        (NUMBERED, "checkpoint_90.pt checkpoint_100.pt.tmp checkpoint_best.pt best_model_100.pt", "checkpoint_90.pt"),
    ],
)
def test_the_wrapper_passes_the_latest_complete_checkpoint(tmp_path, monkeypatch, capsys, pattern, files, chosen):
    monkeypatch.chdir(tmp_path)
    wrapper, _command = blocks(PAGE, "A script that resumes only with a flag")
    Path(wrapper.title).write_text(wrapper.text.replace(FIXED, pattern))
    Path("train.py").write_text("import sys; print(*sys.argv[1:])")

    folder = Path(pattern).parent
    for name in files.split():
        folder.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()

    monkeypatch.setattr(sys, "argv", [wrapper.title, "--output=output"])
    runpy.run_path(wrapper.title, run_name="__main__")

    resume = ["--resume", str(folder / chosen)] if chosen else []
    assert capsys.readouterr().out.split() == ["--output=output", *resume]
