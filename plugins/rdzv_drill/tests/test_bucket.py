"""The drill of a script whose ``Checkpoints`` has a URL, on a real S3 server."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from rdzv_drill import report
from rdzv_drill.drill import drill_in
from rdzv_drill.judging.findings import Outcome
from rdzv_drill.judging.trials import Options

from tests.s3 import NEEDS_S3

pytestmark = [*NEEDS_S3, pytest.mark.before_release, pytest.mark.needs_torch, pytest.mark.timeout(1200)]

RECIPE = Path(__file__).parents[3] / "examples" / "recipes" / "ddp.py"
OLD = "step-000000001-1700000000000000"


@pytest.fixture
def run_drill(link, tmp_path, monkeypatch):
    """The link is so slow that the job makes all its steps during an upload."""
    link.rate = 10_000
    variables = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    for name, value in (variables | link.variables | {"TMPDIR": str(tmp_path), "TORCHELASTIC_RUN_ID": "a"}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)

    def run(source):
        Path("train.py").write_text(source)
        return drill_in(tmp_path, [sys.executable, "train.py"], Options())

    return run


def test_the_recipe_passes_and_the_report_lists_its_checkpoints(run_drill, bucket, tmp_path):
    verdict = run_drill(RECIPE.read_text().replace('"ddp-checkpoints"', repr(bucket.url)))

    assert verdict.outcome is Outcome.RIGHT, verdict
    first, second = ((tmp_path / name).read_text() for name in ("first.log", "second.log"))
    assert f"to {bucket.url}/step-{verdict.cost.resumed_after:09}" in first
    assert f"Resuming after step {verdict.cost.resumed_after} " in second
    assert f"{bucket.url}/step-{bucket.list_complete_steps()[-1]:09}" in str(verdict.checkpoints)
    assert all(leftover.path.startswith(bucket.url) for leftover in verdict.checkpoints)
    assert f"  {bucket.url}: step-" in report.as_text(verdict, None)


@pytest.mark.parametrize(
    ("action", "protected"), [("job.save(2)", OLD), ("with job.open('best.pt', 'wb'): pass", "best.pt")]
)
def test_the_job_ends_before_it_destroys_an_older_object(run_drill, bucket, action, protected):
    objects = ["best.pt", f"{OLD}/ranks-done/0-of-1", f"{OLD}/state"]
    for path in objects:
        bucket.write(path)
    job = f"job = Checkpoints({bucket.url!r}, lambda folder: (folder / 'state').touch(), every=None, keep=1)"

    verdict = run_drill(f"from rdzv_core.worker.checkpoints import Checkpoints\n{job}\n{action}\njob.finish()")

    assert f"{bucket.url}/{protected}, which is older than the drill" in verdict.reason
    assert [bucket.read(path) for path in objects] == [b"mine"] * 3
