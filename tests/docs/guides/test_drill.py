"""The commands of the page of rdzv-drill."""

from __future__ import annotations

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.needs_torch, pytest.mark.timeout(600)]


@pytest.mark.before_release
def test_the_drill_names_the_fault_and_passes_the_repair(reader, tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    reader.follow("plugins/rdzv_drill/README.md")
