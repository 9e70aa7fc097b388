"""The probe and the verdict together, on real scripts. The jobs are forks of a process that has imported torch."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest
from rdzv_drill.drill import start_twice
from rdzv_drill.judging.findings import Outcome, Result, Verdict
from rdzv_drill.report import as_text
from rdzv_drill.running import watching

from tests.jobs.fork_server import ForkServer

pytestmark = [pytest.mark.slow, pytest.mark.needs_torch, pytest.mark.timeout(600), pytest.mark.xdist_group("drill")]

TRAINEE = str(Path(__file__).with_name("trainee.py"))


def exhaustive(*values: object):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


@pytest.fixture(scope="module")
def forks():
    with ForkServer() as server:
        yield server


@pytest.fixture
def drill(forks, tmp_path, monkeypatch):
    class ForkedJob:
        def __init__(self, command, of_the_probe, log):
            variables = {"OMP_NUM_THREADS": "1", "RES_OPTIONS": "timeout:1 attempts:1", "CUDA_VISIBLE_DEVICES": ""}
            self._fork = forks.start(command, os.environ | variables | of_the_probe, log)
            self.end, self.processes = self._fork.poll, list

        def __enter__(self):
            return self

        def __exit__(self, *_):
            with suppress(ProcessLookupError):
                os.killpg(self._fork.pid, signal.SIGKILL)
            self._fork.wait(60)

    def drill(words: str) -> Verdict:
        workers = 2 if "ddp" in words.split() else 1
        launch = [f"--nproc-per-node={workers}", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]
        launch += ["--local-addr=127.0.0.1", "--run-path", "--start-method=fork"]
        return start_twice([*launch, TRAINEE, str(tmp_path), *words.split()], tmp_path, 8, 300)

    monkeypatch.setattr(watching, "Job", ForkedJob)
    monkeypatch.setattr(watching, "QUIET", 0)
    return drill


def rows(verdict: Verdict, result: Result) -> dict[str, str]:
    return {row.part: row.detail for row in verdict.findings if row.result is result}


@pytest.mark.parametrize(
    ("words", "remarks"),
    [
        ("ddp two accumulate keywords evaluate no-grad", ["random numbers"]),
        ("dictionary average evaluate recompute fused warm-up unseeded", ["random numbers"]),
        ("dropout two shared foreach", ["random numbers"]),
        ("dropout noise seed-each-step closure", []),
        ("scaler overflow", []),
        ("loader workers augment", ["batches"]),
        ("loader noise evaluate", ["batches", "random numbers"]),
        ("compile", []),
        ("idle", []),
        exhaustive("scaler overflow fused", []),
        exhaustive("sgd pickle", []),
        exhaustive("flat bad-schedule", []),
        exhaustive("lbfgs", []),
        exhaustive("ddp zero", []),
        exhaustive("loader no-module", ["random numbers"]),
        exhaustive("ddp compile", []),
        exhaustive("compile inductor keywords", []),
        exhaustive("compile-in-place", []),
        exhaustive("compile-loss", []),
        exhaustive("compile-step flat", []),
    ],
)
def test_a_right_script_passes(drill, words, remarks):
    verdict = drill(words)
    assert verdict.outcome is Outcome.RIGHT, as_text(verdict, None)
    assert list(rows(verdict, Result.REMARK)) == remarks
    assert (verdict.cost.resumed_after, verdict.cost.steps) == (5, 3)


@pytest.mark.parametrize(
    ("words", "part", "detail"),
    [
        ("bad-no-load", "weights", "it begins at step 0 again"),
        ("bad-rounded", "weights", "they are not those after step 5"),
        ("bad-optimizer flat", "optimizer", "the state of AdamW is not that after step 5"),
        ("bad-schedule", "learning rate", "the rate in step 7 is 0.0005, and was 0.003"),
        ("bad-schedule stairs", "learning rate", "the StepLR is at another place"),
        ("bad-data dropout keywords", "batches", "step 6 gets the batch of step 1 again"),
        ("bad-split loader workers augment", "batches", "step 6 gets another batch"),
        ("bad-data-on-1 ddp", "batches", "on rank 1, step 6 gets the batch of step 1 again"),
        ("bad-second two", "optimizer", "the state of optimizer 2 (SGD) is not that after step 5"),
        ("bad-scaler scaler", "gradient scaler", "the scale is 65536, and was 262144"),
        ("bad-average average", "model copies", "such as a moving average"),
        ("bad-crash", "restart", "the second start fails with status 1 before its first step"),
        exhaustive("bad-end", "restart", "the second start ends before its first step"),
        exhaustive("bad-no-load lists", "weights", "it begins at step 0 again"),
        exhaustive("bad-no-load unseeded", "weights", "the first start never had these"),
        exhaustive("bad-model", "weights", "they are not those after step 5"),
        exhaustive("bad-critic two", "weights", "the weights of optimizer 2 (SGD) are not those after step 5"),
        exhaustive("bad-optimizer-on-1 ddp flat", "optimizer", "on rank 1, the state of AdamW"),
        exhaustive("bad-next", "batches", "step 6 gets the batch of step 7"),
        exhaustive("bad-data accumulate", "batches", "step 6 gets the batch of step 1 again"),
        exhaustive("bad-data loader workers augment", "batches", "step 6 gets the batch of step 1 again"),
        exhaustive("bad-data compile", "batches", "step 6 gets the batch of step 1 again"),
        exhaustive("bad-data compile-loss", "batches", "step 6 gets the batch of step 1 again"),
        exhaustive("random-batches", "batches", "step 6 gets the batch of step 1 again"),
    ],
)
def test_a_planted_fault_is_named_and_no_other(drill, words, part, detail):
    verdict = drill(words)
    faults = rows(verdict, Result.NOT_RESTORED)
    assert (verdict.outcome, list(faults)) == (Outcome.WRONG, [part]), as_text(verdict, None)
    assert detail in faults[part]


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("no-save", "saw no checkpoint before the kill at step 8"),
        ("by-hand", "saw no step of an optimizer"),
        ("no-module", "saw no batch"),
        exhaustive("killed", "The second start failed with status 1 before its first step"),
        exhaustive("short", "ended after step 4, before the kill at step 8"),
        exhaustive("crash", "failed with status 1 after step 6"),
        exhaustive("noise", "may be other samples or only other random changes"),
        exhaustive("two rarely", "optimizer 2 (SGD) makes no update in the repeated steps"),
    ],
)
def test_the_drill_says_why_it_cannot_tell(drill, words, reason):
    verdict = drill(words)
    assert verdict.outcome is Outcome.UNKNOWN, as_text(verdict, None)
    assert reason in verdict.reason
