"""Whole handlers, each in a process of its own: they meet, and then spare the file server."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from plugins.rdzv_folder.tests.nfs import ROOT


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "nodes", [pytest.param(3, marks=pytest.mark.before_release), pytest.param(256, marks=pytest.mark.exhaustive)]
)
def test_a_member_that_trains_makes_at_most_five_file_operations_a_second(nodes):
    """A busy machine only makes them fewer."""
    command = [sys.executable, "-m", "benchmarks.stores.folder", f"--nodes={nodes}", "--seconds=10", "--json"]
    row = json.loads(subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout)
    assert 0 < row["member, each s"] <= 5
    assert row["inodes"] <= 6 * nodes + 40
