"""The tutorial and the faults to try: their commands run as printed, and print what the pages show."""

from __future__ import annotations

import re

import pytest

from tests.docs.guides.reader import blocks
from tests.tiers import before_release

pytestmark = [pytest.mark.slow, pytest.mark.needs_torch, pytest.mark.timeout(600)]


@pytest.mark.before_release
@pytest.mark.parametrize(
    "heading", ["A preemption", *map(before_release, ["A broken GPU", "A slow host", "Warm workers"])]
)
def test_a_fault_to_try(reader, heading):
    reader.folder /= "examples/faults"
    reader.follow("examples/faults/README.md", heading)


@pytest.mark.before_release
def test_the_page_on_hangs(reader):
    reader.follow("docs/hangs.md", "Try it")


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("page", "heading"),
    [("docs/hangs.md", "Protect one node"), ("docs/resumable.md", "Check that your script resumes")],
)
def test_a_section_that_the_readme_links_to(reader, page, heading, tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    reader.follow(page, heading)
    reader.play("Terminal", "$ echo status=$?\nstatus=0")


@pytest.mark.before_release
def test_the_first_job_survives_its_kill_with_the_same_model(reader):
    """Only the script's sleep differs from the page: it ends when the node is back, so that no test takes 5 minutes."""
    page, script = "docs/tutorial.md", reader.folder / "train.py"
    reader.follow(page, "The script")
    source = script.read_text().replace("sleep(0.2)", "sleep(0 if os.path.exists('hurry') else 0.2)")
    script.write_text(f"import os\n{source}")
    for heading in ("Start two nodes", "Kill a node", "Bring it back"):
        reader.follow(page, heading)
    (history,) = blocks(page, "Read the history")
    reader.play(history.title, re.sub(r"[\d.]+ s\n", "...\n", history.text))  # the table leaves a very short time out
    (reader.folder / "hurry").touch()
    reader.follow(page, "Check the result")
    reader.play("Terminal 2", "$ wait $!; echo $?\n0")

    disturbed, undisturbed = (
        float(re.findall(r"final loss (\S+)", "\n".join(reader.terminal(name).lines()))[-1])
        for name in ("Terminal 1", "Terminal 2")
    )
    assert disturbed == pytest.approx(undisturbed, abs=2e-5)
