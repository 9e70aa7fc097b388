"""One script ends under torch's ``c10d`` and under rdzv-core. Each difference is a fault, or stands in one table."""

from __future__ import annotations

from pathlib import Path

import pytest
from rdzv_redis import RedisServer

from rdzv_core.kit.servers import free_port
from tests.jobs.beside_torchrun.differences import DIFFERENCES, ENDINGS
from tests.jobs.beside_torchrun.outcomes import run_ending

MANUAL = Path(__file__).parents[3] / "docs" / "from-torch.md"

AS_FAST_AS_TORCH = {"exit_timeout": 0, "kill_timeout": 30}
"""What the manual advises for a debugging run."""

OPTIONS = {"kill": {}, "giving up": {**AS_FAST_AS_TORCH, "max_rounds_without_progress": 2}}
"""The endings that do not use ``AS_FAST_AS_TORCH`` alone. A killed rank's peer needs the default time to exit."""

EXPECTED = {
    "restart": {"status: 0"},
    "exception": {"status: 1", "root cause: rank 1", "error file: key message"},
    "recorded exception": {"status: 1", "root cause: rank 1", "error file: the exception"},
    "kill": {"status: 1", "root cause: rank 1"},
    "hang": {"status: 1", "root cause: rank 1", "error file: the exception"},
    "giving up": {"status: 70", "error file: the exception", "error file: key errorCode"},
    "SIGTERM": {"status: 1", "error file: the signal"},
}
"""What we must report, even if this version of torch does not."""


@pytest.mark.slow
@pytest.mark.needs_torch
@pytest.mark.timeout(240)
@pytest.mark.parametrize("ending", ENDINGS)
def test_ending_differs_from_torchrun_only_as_listed(make_job, ending):
    torchs = run_ending(make_job("1", backend="c10d", endpoint=f"127.0.0.1:{free_port()}", conf={}), ending)
    with RedisServer() as server:
        job = make_job("1", backend="redis", endpoint=server.endpoint, conf=OPTIONS.get(ending, AS_FAST_AS_TORCH))
        ours = run_ending(job, ending)

    only_ours = ours - torchs
    only_torchs = torchs - ours
    explained = set()
    for row in DIFFERENCES:
        if ending in row.endings:
            facts = row.explained(only_ours, only_torchs)
            assert facts, f"This is no longer a difference: {row.subject}"
            explained |= facts

    unexplained = {"only ours": only_ours - explained, "only torch's": only_torchs - explained}
    assert unexplained == {"only ours": set(), "only torch's": set()}, job.story()
    assert EXPECTED[ending] <= ours, job.story()


def test_manual_lists_the_same_differences_and_reasons():
    section = MANUAL.read_text().partition("## What a failed job reports")[2].partition("\n## ")[0]
    rows = [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| ")]

    _heading, *differences = rows
    assert [(cells[0], cells[-1]) for cells in differences] == [(row.subject, row.reason) for row in DIFFERENCES]
