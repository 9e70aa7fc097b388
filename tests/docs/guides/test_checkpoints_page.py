"""The listings of ``docs/checkpoints.md`` give the user's result, wherever a kill interrupts them."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from tests.docs.guides.reader import ROOT, blocks
from tests.tiers import before_release, selected_values
from tests.training.folders.io_errors import failing_with_io_error

PAGE = "docs/checkpoints.md"

# By heading, what a job of 10 steps must leave besides its last weights. A number stands for the weights of that step.
RESULTS = {
    "Keep the best model": {"files": {"best.pt": 6}},
    "Fine-tune": {},
    "Continue an earlier run": {},
    "Continue an earlier run, with epochs": {},
    "Your save function": {},
    "If you manage your own checkpoints": {"files": {"step-000000009.pt": 9, "step-000000010.pt": 10}},
}
IN_CI = {"Keep the best model", "Continue an earlier run", "Your save function"}
"""A dict with epochs, a dict with steps, and a save function."""


def run_listings(folder, place, *headings):
    """By heading, return the result of each job. One process runs them all, because it must import torch."""
    command = [sys.executable, "-m", "tests.docs.guides.checkpoint_listings", folder, place, *headings]
    variables = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "CUDA_VISIBLE_DEVICES": ""}
    variables |= {"TMPDIR": str(folder), "TORCHELASTIC_RUN_ID": "job"}
    return json.loads(subprocess.check_output(command, cwd=ROOT, env=variables))


@pytest.fixture(scope="module")
def results(request, tmp_path_factory):
    return run_listings(tmp_path_factory.mktemp("jobs"), "checkpoints", *sorted(selected_values(request, "heading")))


@pytest.mark.slow
@pytest.mark.needs_torch
@pytest.mark.timeout(600)
@pytest.mark.xdist_group("checkpoints-page")
@pytest.mark.parametrize("heading", [name if name in IN_CI else before_release(name) for name in RESULTS])
def test_a_listing_gives_the_same_result_after_a_kill_at_any_moment(results, heading):
    expected = {"ranks": [10, 10], **RESULTS[heading]}

    assert len(results[heading]) > 5, "five steps are moments, and so is each write"
    assert results[heading] == [expected] * len(results[heading])


@pytest.mark.before_release
@pytest.mark.needs_conda("minio")
@pytest.mark.needs_namespaces
@pytest.mark.needs_torch
@pytest.mark.timeout(1800)
def test_the_best_model_is_the_same_at_a_url_on_another_host(bucket, tmp_path):
    heading = "Keep the best model"
    [results] = run_listings(tmp_path, bucket.url, heading).values()

    assert len(results) > 3
    assert results == [{"ranks": [10, 10], **RESULTS[heading]}] * len(results)


@pytest.mark.needs_torch
@pytest.mark.parametrize("rank", [0, 1])
def test_the_own_loop_does_not_start_over_if_it_cannot_list_its_folder(tmp_path, monkeypatch, rank):
    [listing] = blocks(PAGE, "If you manage your own checkpoints")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("torch.distributed.barrier", lambda: None)
    names = {"model": None, "optimizer": None, "rank": rank, "STEPS": 0}

    with failing_with_io_error("checkpoints"), pytest.raises(OSError, match="Input/output error"):
        exec(listing.text, names)


def test_each_listing_of_the_page_is_run():
    headings = [heading for heading in RESULTS if not heading.endswith(", with epochs")]
    assert blocks(PAGE) == [block for heading in headings for block in blocks(PAGE, heading)]
