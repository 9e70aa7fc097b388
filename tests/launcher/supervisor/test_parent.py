"""Whether the end of the program that has started torchrun is a notice."""

from __future__ import annotations

import os
from unittest.mock import Mock

import pytest

from rdzv_launcher.supervisor import parent
from tests.launcher.kernel import Kernel

TOOL = "os.wait()"
SUBMITTER = "time.sleep(600)"


@pytest.mark.parametrize(
    ("system", "program", "is_notice", "read_count"),
    [
        ("without wchan", TOOL, True, 3),
        ("without wchan", SUBMITTER, False, 3),
        ("without wchan, under Yama", TOOL, False, 1),
        ("without wchan, under Yama", SUBMITTER, False, 1),
    ],
)
def test_the_end_of_a_parent_is_a_notice_only_if_it_was_seen_to_wait(
    start_process, monkeypatch, system, program, is_notice, read_count
):
    process = start_process()
    process.fork()
    process.do(f"import time; print(None, flush=True); {program}")

    kernel = Kernel(monkeypatch)
    kernel.hide_wchan()
    kernel.read_counts.clear()
    if "Yama" in system:
        kernel.files["syscall"] = PermissionError()

    # The process is the parent for three looks.
    monkeypatch.setattr(parent, "os", Mock(os, getppid=Mock(side_effect=[process.pid] * 3 + [1])))
    on_end = Mock()
    parent.watch_parent(process.pid, on_end, stop=Mock(wait=lambda _: False))
    assert (on_end.called, kernel.read_counts["syscall"]) == (is_notice, read_count)
