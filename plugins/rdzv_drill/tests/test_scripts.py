"""The probe and the verdict together, on real scripts. The jobs are forks of a process that has imported torch."""

from __future__ import annotations

import os
import re
import signal
from contextlib import suppress
from pathlib import Path

import pytest
from rdzv_drill.drill import drill_in
from rdzv_drill.judging.findings import Outcome, Result, Verdict
from rdzv_drill.judging.trials import TRIALS, Options
from rdzv_drill.report import as_text
from rdzv_drill.running import watching

from tests.jobs.fork_server import ForkServer
from tests.tiers import before_release, exhaustive

pytestmark = [pytest.mark.slow, pytest.mark.needs_torch, pytest.mark.timeout(600), pytest.mark.xdist_group("drill")]

VARIABLES = {"OMP_NUM_THREADS": "1", "RES_OPTIONS": "timeout:1 attempts:1", "CUDA_VISIBLE_DEVICES": ""}
TWO_WORKERS = ["--nproc-per-node=2", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
TWO_STARTS = {"kill_at": 8, "is_quick": True}


@pytest.fixture(scope="module")
def forks():
    with ForkServer() as server:
        yield server


@pytest.fixture
def drill(forks, tmp_path, monkeypatch):
    class ForkedJob:
        def __init__(self, command, of_the_probe, log):
            variables = os.environ | VARIABLES | of_the_probe
            if "ddp" in command:
                self._fork = forks.start([*TWO_WORKERS, "--run-path", "--start-method=fork", *command], variables, log)
            else:
                self._fork = forks.start(command[1:], variables, log, script=command[0])
            self.status_or_error, self.processes = self._fork.poll, list

        def __enter__(self):
            return self

        def __exit__(self, *_):
            with suppress(ProcessLookupError):
                os.killpg(self._fork.pid, signal.SIGKILL)
            self._fork.wait(60)

    def drill(words: str, script: str = "trainee.py", **options) -> Verdict:
        command = [str(Path(__file__).with_name(script)), str(tmp_path), *words.split()]
        monkeypatch.setattr(watching, "QUIET_SECONDS", 0.3 if {"thread", "async-save"} & set(command) else 0)
        return drill_in(tmp_path, command, Options(timeout=300, **options))

    monkeypatch.setattr(watching, "Job", ForkedJob)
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
        before_release("compile", []),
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
    verdict = drill(words, **TWO_STARTS)
    assert verdict.outcome is Outcome.RIGHT, as_text(verdict, None)
    assert list(rows(verdict, Result.REMARK)) == remarks
    assert (verdict.cost.resumed_after, verdict.cost.steps) == (5, 3)


@pytest.mark.parametrize(
    ("words", "part", "detail"),
    [
        ("bad-no-load", "weights", "it begins at step 0 again"),
        exhaustive("bad-rounded", "weights", "they are not those after step 5"),
        exhaustive("bad-optimizer flat", "optimizer", "the state of AdamW is not that after step 5"),
        ("bad-schedule", "learning rate", "the rate in step 7 is 0.0005, and was 0.003"),
        exhaustive("bad-schedule stairs", "learning rate", "the StepLR is at another place"),
        ("bad-data dropout keywords", "batches", "step 6 gets the batch of step 1 again"),
        ("bad-split loader workers augment", "batches", "step 6 gets another batch"),
        ("bad-data-on-1 ddp", "batches", "on rank 1, step 6 gets the batch of step 1 again"),
        ("bad-second two", "optimizer", "the state of optimizer 2 (SGD) is not that after step 5"),
        ("bad-scaler scaler", "gradient scaler", "the scale is 65536, and was 262144"),
        ("bad-average average", "model copies", "such as a moving average"),
        exhaustive("bad-crash", "restart", "the second start fails with status 1 before its first step"),
        exhaustive("bad-end", "restart", "the second start ends before its first step"),
        exhaustive("bad-no-load lists", "weights", "it begins at step 0 again"),
        exhaustive("bad-no-load unseeded", "weights", "not those from before the kill"),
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
    verdict = drill(words, **TWO_STARTS)
    faults = rows(verdict, Result.NOT_RESTORED)
    assert (verdict.outcome, list(faults)) == (Outcome.WRONG, [part]), as_text(verdict, None)
    assert detail in faults[part]


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("no-save", "saw no checkpoint before the kill at step 8"),
        ("by-hand", "saw no step of an optimizer"),
        ("no-module", "saw no batch"),
        exhaustive("killed ddp", "The second start failed with status 1 before its first step"),
        exhaustive("killed", "The second start was killed by signal 9 before its first step"),
        exhaustive("short", "ended after step 4, before the kill at step 8"),
        exhaustive("crash", "failed with status 1 after step 6"),
        exhaustive("noise", "may be other samples or only other random changes"),
    ],
)
def test_the_drill_says_why_it_cannot_tell(drill, words, reason):
    verdict = drill(words, **TWO_STARTS)
    assert verdict.outcome is Outcome.UNKNOWN, as_text(verdict, None)
    assert reason in verdict.reason


REPORTED = {
    "the interrupted epoch starts over": ("bad-epoch", "batches", "step 11 gets the batch of step 1 again"),
    "the schedule lags by one step": ("bad-lag", "learning rate", "the StepLR is at another place"),
    "the rate is reset": ("bad-rate", "learning rate", "the rate in step 11 is 0.01, and was 0.009"),
    "the average is loaded as the model": ("bad-swap", "weights", "they are not those after step 10"),
    "no moments are loaded": ("bad-moments", "optimizer", "the state of AdamW"),
    "the job no longer learns": ("bad-replaced", "learning", "no longer change"),
    "a folder is half written": ("bad-folder", "kill during a save", "plateau.pt incomplete: the fourth start fails"),
    "the second resume repeats data": ("bad-position", "batches", "step 21 gets the batch of step 11 again"),
    "the next epoch repeats the order": ("bad-next-order", "batches", "step 31 gets another batch"),
    "a later epoch gets the first order": ("bad-first-order", "batches", "step 31 gets the batch of step 7 again"),
    "later epochs are cut short": ("bad-skip", "epochs", "begins at step 25 skips 20 batches"),
    "the reference is copied after the load": ("bad-reference", "frozen weights", "Sequential.0.weight differs"),
    "the average starts over": ("bad-tensors", "model copies", "such as a moving average"),
    "the counter of the average is reset": (
        "bad-count",
        "step result",
        "the decay of an average of the weights is 0.5",
    ),
    "BatchNorm statistics are lost": ("bad-statistics", "buffers", "Sequential.1.running_mean"),
    "the patience of a plateau is lost": (
        "bad-plateau",
        "learning rate",
        "ReduceLROnPlateau.num_bad_epochs is 0, and was 1",
    ),
}
"""Faults that users of public trainers have reported."""

RELATED = {
    "a lost weight of the loss": ("bad-ramp", "step result", "step 11 changes the weights differently"),
    "a folder that is saved in place": exhaustive("in-place", "kill during a save", "progress.pt incomplete"),
    "a new split": ("bad-split reshuffle short-epochs", "batches", "step 11 gets another batch"),
    "a new order within an epoch": ("reshuffle", "batches", "step 11 gets another batch"),
    "a temporary folder blocks the next save": exhaustive("bad-leftover", "kill during a save", "fourth start fails"),
    "an average of new tensors": exhaustive("bad-tensors new-tensors dropout", "model copies", "moving average"),
    "statistics with dropout": exhaustive("bad-statistics dropout ddp", "buffers", "running_mean"),
    "no learning with dropout": exhaustive("bad-replaced dropout bf16", "learning", "no longer change"),
    "a counter in bf16": exhaustive("bad-count bf16", "step result", "an average of the weights"),
    "a counter with dropout": exhaustive("bad-count dropout", "step result", "an average of the weights"),
    "a fault after a warm-up": exhaustive("bad-moments warm-up", "optimizer", "the state of AdamW"),
}


@pytest.mark.before_release
@pytest.mark.parametrize(("words", "part", "detail"), (REPORTED | RELATED).values(), ids=REPORTED | RELATED)
def test_a_fault_is_named_without_a_step_to_kill_at(drill, words, part, detail):
    verdict = drill(words, "trainer.py")
    assert verdict.outcome is Outcome.WRONG, as_text(verdict, None)
    assert detail in rows(verdict, Result.NOT_RESTORED).get(part, ""), as_text(verdict, None)


@pytest.mark.parametrize(
    "words",
    [
        "warm-up bf16",
        "dropout reshuffle short-epochs new-tensors",
        *map(exhaustive, ["plain", "dropout", "dropout bf16", "autocast", "ddp"]),
    ],
)
@pytest.mark.parametrize("seed", [0, *map(exhaustive, range(1, 5))])
def test_a_correct_trainer_passes_all_trials(drill, words, seed, monkeypatch):
    monkeypatch.setenv("SEED", str(seed))
    verdict = drill(words, "trainer.py")
    assert verdict.outcome is Outcome.RIGHT, as_text(verdict, None)
    assert set(TRIALS) <= rows(verdict, Result.RESTORED).keys(), as_text(verdict, None)
    assert ("batches" in rows(verdict, Result.REMARK)) == ("reshuffle" in words)
    assert {one.is_damaged for one in verdict.checkpoints} == {False}


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("words", "script", "options", "what", "how"),
    [
        ("graph", "trainee.py", TWO_STARTS, "CUDA graphs", "cannot see into"),
        ("graph", "trainee.py", TWO_STARTS, "a restart by torchrun", "#a-script-that-resumes-only-with-a-flag"),
        exhaustive("warm-up", "trainer.py", {"is_quick": True}, "second resume", "without --quick"),
        exhaustive("long-epochs", "trainer.py", {}, "epoch change", "--kill-at=1002"),
        exhaustive("one-epoch", "trainer.py", {}, "kill during a save", "finished too soon"),
        exhaustive("export bad-best", "fine_tune.py", {}, "plain Python state", "best metric"),
        exhaustive("bad-sort", "fine_tune.py", {}, "later phases", "file name"),
        exhaustive("bad-unfreeze", "fine_tune.py", {}, "later phases", "unfrozen layer"),
        exhaustive("bad-end", "fine_tune.py", {}, "the end of the job", "last step"),
        exhaustive("bad-mode dropout unseeded", "fine_tune.py", {}, "step result", "Seed the generators"),
        ("unreadable", "fine_tune.py", {"is_quick": True}, "unreadable tensors", "Model.cache"),
        ("copy fallback", "fine_tune.py", {}, "kill during a save", "loaded the interrupted save"),
        exhaustive("dropout", "trainee.py", {}, "step result", "Seed the generators"),
    ],
)
def test_a_pass_lists_what_was_not_tried(drill, words, script, options, what, how):
    verdict = drill(words, script, **options)
    assert verdict.outcome is Outcome.RIGHT, as_text(verdict, None)
    assert how in {one.what: one.how for one in verdict.not_tried}[what]


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("words", "remark"),
    [
        ("unseeded dropout export link", "Model.original.weight differs"),
        ("meter merge copy unread", "Model.meter differs"),
        ("scale kept", ""),
        exhaustive("norm kept", ""),
        exhaustive("merge", "Model.base.weight differs"),
        exhaustive("unseeded pooler", "differs, but the drill saw no effect"),
        *(exhaustive(words, "") for words in ("export", "export full", "pointer", "muon average link")),
        *(exhaustive(words, "") for words in ("muon rarely", "muon rarely often", "tied pooler irregular")),
        *(exhaustive(words, "") for words in ("async-save", "thread", "thread pointer", "thread late-rename")),
    ],
)
def test_a_correct_fine_tune_passes_all_trials(drill, words, remark):
    text = as_text(verdict := drill(words, "fine_tune.py"), None)
    assert verdict.outcome is Outcome.RIGHT, text
    assert set(TRIALS) <= rows(verdict, Result.RESTORED).keys(), text
    assert remark in " ".join(rows(verdict, Result.REMARK).values()), text
    assert re.fullmatch(r"The resumes after steps [\d, ]+ and \d+ repeated correctly.", text.splitlines()[-1])


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("words", "part", "detail"),
    [
        ("bad-order", "batches", "step 31 gets the batch of step 6 again"),
        exhaustive("bad-order even-epochs", "batches", "step 31 gets"),
        ("copy", "kill during a save", "with latest.pt incomplete"),
        ("bad-renames", "kill during a save", "just before the new second.pt"),
        exhaustive("bad-late-step", "kill during a save", "just before the new second.pt"),
        exhaustive("bad-gap", "kill during a save", "it begins at step 0 again"),
        exhaustive("bad-gap unseeded", "kill during a save", "just before the new latest.pt"),
        exhaustive("pointer bad-pointer", "kill during a save", "with latest incomplete"),
        exhaustive("bad-meter", "buffers", "Model.meter differs"),
        exhaustive("bad-pooler unseeded", "frozen weights", "Model.pooler.weight differs"),
        exhaustive("average bad-average", "model copies", "moving average"),
        exhaustive("muon rarely bad-optimizer1", "optimizer", "optimizer 2 (AdamW)"),
        exhaustive("export bad-no-load", "weights", "it begins at step 0 again"),
        exhaustive("thread bad-no-load", "weights", "it begins at step 0 again"),
    ],
)
def test_a_fault_of_a_fine_tune_is_named(drill, words, part, detail):
    verdict = drill(words, "fine_tune.py")
    assert verdict.outcome is Outcome.WRONG, as_text(verdict, None)
    assert detail in rows(verdict, Result.NOT_RESTORED).get(part, ""), as_text(verdict, None)


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("words", "script", "kill_at", "step"),
    [
        ("two rarely", "trainee.py", 8, 10),
        ("thread", "fine_tune.py", 13, 10),
        exhaustive("thread pointer", "fine_tune.py", 13, 10),
        exhaustive("export", "fine_tune.py", 5, 10),
    ],
)
def test_the_drill_waits_if_the_chosen_step_is_too_early(drill, words, script, kill_at, step):
    verdict = drill(words, script, kill_at=kill_at, is_quick=True)
    assert verdict.reason == f"The resume after step {step} repeated correctly.", as_text(verdict, None)


@pytest.mark.parametrize("words", ["in-place", exhaustive("in-place pickle")])
def test_a_checkpoint_that_is_overwritten_in_place_is_named(drill, words):
    verdict = drill(words, kill_at=8)
    assert list(rows(verdict, Result.NOT_RESTORED)) == ["kill during a save"]
    assert verdict.outcome is Outcome.WRONG
    assert "os.replace(" in as_text(verdict, None)
    assert "checkpoint.pt (damaged)" in as_text(verdict, None)


@pytest.mark.before_release
@pytest.mark.parametrize("may_overwrite", [False, True])
def test_torch_overwrites_an_old_checkpoint_only_if_it_may(drill, may_overwrite, tmp_path):
    (old := tmp_path / "checkpoint.pt").write_bytes(b"old")
    os.utime(old, (1, 1))
    verdict = drill("in-place bad-no-load", may_overwrite=may_overwrite)
    assert verdict.outcome is (Outcome.WRONG if may_overwrite else Outcome.UNKNOWN)
    assert (old.read_bytes() != b"old") == may_overwrite
