"""The verdict on made-up journals. The first start saves after step 2, and is killed at step 5."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from rdzv_drill import report
from rdzv_drill.judging import findings
from rdzv_drill.judging.findings import Cost, Outcome, Remedy, Result
from rdzv_drill.judging.goals import Goal, Progress, goal_of_repetition, is_reached
from rdzv_drill.judging.history import without_warm_up
from rdzv_drill.judging.starts import GRACE_SECONDS, Ending, Watch, ending_of
from rdzv_drill.judging.verdict import judge, verdict_if_incomparable
from rdzv_drill.probe.records import Delivery, Role, TensorInfo

from .starts import FIRST, REPEATED, inputs, start, update

RIGHT, WRONG, UNKNOWN = Outcome


def loader(indices: str | None, *parts: str, has_workers: bool = False):
    def deliveries(n: int):
        texts = tuple(part.format(n=n) for part in parts)
        return {"data": Delivery(indices=indices and indices.format(n=n), parts=texts, has_workers=has_workers)}

    return deliveries


def held(*values: str, role: Role = Role.COPY, **fields):
    return {
        "survey": lambda n: tuple(
            TensorInfo(name="A.x", full_name="B.a.x", role=role, value=one.format(n=n), **fields) for one in values
        )
    }


def result(*errors: float, **fields):
    """A weight whose numbers grow by 1 in each step, with these errors after step 3."""

    def survey(n: int):
        numbers = tuple(n + error * (n > 3) for error in errors)
        return (TensorInfo(name="w", full_name="w", role=Role.TRAINED, value=str(numbers), numbers=numbers, **fields),)

    return {"survey": survey}


def beside(*surveys):
    return {"survey": lambda n: tuple(one for survey in surveys for one in survey["survey"](n))}


DRAWN = {"drawn": ("torch",), "random": lambda n: {"torch": f"r{n}"}}
OTHER = {"drawn": ("torch",), "random": lambda n: {"torch": f"other{n}"}}
AVERAGE = held("frozen", "c{n}")
BUFFER = {"role": Role.BUFFER, "is_used": True}
FROZEN, OTHER_FROZEN = held("f", is_used=True), held("?", is_used=True)
MERGED = {"has_changed": True, "is_used": True, "epsilon": 1e-7}
COUNTER = {"counters": lambda n: {"Mine.step": str(n)}}
DROPOUT = {**DRAWN, "drawn": (), "spent": ("torch",)}
LOADED = {"inputs": inputs("x{n}"), "deliveries": loader("i{n}", "x{n}", "y{n}", has_workers=True)}
PLATEAU = {"schedules": (("ReduceLROnPlateau", ""),)}
LATER_RATE = {"rates": lambda n: (0.3 if n == 3 else 0.01,)}

# What both starts have, what the second has instead, the outcome, and a row of the table.
TABLE = {
    "all is the same": ({}, {}, RIGHT, "batches restored"),
    "other weights": ({}, {"weights": "?"}, WRONG, "weights not restored they are not those after step 2"),
    "the initial weights": ({}, {"weights": "w1.1"}, WRONG, "weights not restored they are not those after step 2"),
    "an empty optimizer": ({}, {"moments": "m1.1"}, WRONG, "the state of Adam is not that after step 2"),
    "later arithmetic differs": ({}, {"weights": lambda n: "w1.3" if n == 3 else "?"}, RIGHT, "weights restored"),
    "no state": ({"moments": "none"}, {}, RIGHT, "optimizer restored"),
    "a later rate": ({}, LATER_RATE, WRONG, "the rate in step 4 is 0.01, and was 0.4"),
    "a small rate": ({"rates": (5e-7,)}, {"rates": (1e-7,)}, WRONG, "the rate in step 3 is 1e-07, and was 5e-07"),
    "a rate up to rounding": ({}, {"rates": lambda n: (n / 10 + 1e-12,)}, RIGHT, "learning rate restored"),
    "a rate that follows the loss": (PLATEAU, LATER_RATE, RIGHT, "learning rate restored"),
    "such a rate is not loaded": (PLATEAU, {"rates": (1.0,)}, WRONG, "the rate in step 3 is 1, and was 0.3"),
    "another overflow": ({}, {**LATER_RATE, "is_skipped": True}, RIGHT, "learning rate restored"),
    "a lost schedule": ({"schedules": (("StepLR", "2"),)}, {"schedules": (("StepLR", "0"),)}, WRONG, "the StepLR is"),
    "a finished schedule": ({"schedules": (("LinearLR", ""),)}, {"schedules": (("LinearLR", "5"),)}, RIGHT, ""),
    "a lost scale": ({"scale": 8.0}, {"scale": 64.0}, WRONG, "the scale is 64, and was 8"),
    "an average": (AVERAGE, {}, RIGHT, "model copies restored"),
    "a lost average": (AVERAGE, held("frozen"), WRONG, "model copies not restored"),
    "an average that only lies in memory": (AVERAGE, held("c3", "?{n}"), WRONG, "model copies not restored"),
    "an average that rarely changes": (held("c", has_changed=True), held("?"), WRONG, "model copies not restored"),
    "a copy for an evaluation": (held("c"), held(), RIGHT, ""),
    "a snapshot of the weights": (held("c{n}", is_snapshot=True), held(), RIGHT, ""),
    "a frozen model with a small effect": (
        beside(FROZEN, result(0)),
        beside(OTHER_FROZEN, result(0.002)),
        WRONG,
        "B.a.x",
    ),
    "one without an effect": (beside(FROZEN, result(0)), beside(OTHER_FROZEN, result(0)), RIGHT, "remark B.a.x"),
    "one with an unknown effect": (FROZEN, OTHER_FROZEN, UNKNOWN, "frozen weights unknown B.a.x"),
    "one that has the trained weights": (FROZEN, held("?", is_used=True, is_snapshot=True), WRONG, "B.a.x"),
    "one that is never called": (held("f"), held("?"), RIGHT, "frozen weights remark B.a.x"),
    "one that is rounded": (
        held("f", numbers=(1,), **MERGED),
        held("?", numbers=(1 + 2e-7,), **MERGED),
        RIGHT,
        "remark",
    ),
    "the small effect of that rounding": (
        beside(held("f", numbers=(1,), **MERGED), result(0)),
        beside(held("?", numbers=(1 + 2e-7,), **MERGED), result(0.002)),
        RIGHT,
        "frozen weights remark",
    ),
    "a buffer": (held("b{n}", **BUFFER), held("?", **BUFFER), UNKNOWN, "buffers unknown B.a.x differs"),
    "a meter": (beside(held("b{n}", **BUFFER), result(0)), beside(held("?", **BUFFER), result(0)), RIGHT, "remark"),
    "statistics": (held("b", role=Role.STATISTICS, has_changed=True), held("?"), WRONG, "buffers not restored"),
    "a buffer after dropout": (held("b", earlier=("a",), **BUFFER), held("?", earlier=("a",), **BUFFER), RIGHT, ""),
    "a scheduler's counter": (COUNTER, {"counters": {"Mine.step": "0"}}, WRONG, "Mine.step is 0, and was 3"),
    "a scheduler's setting": ({"counters": {"Mine.first": "0"}}, {"counters": {"Mine.first": "2"}}, RIGHT, ""),
    "a weight is stuck": ({"moved": "7"}, {"moved": "5"}, WRONG, "1 of the weight tensors of Adam no longer"),
    "a weight that rarely moves": ({"moved": lambda n: str(n % 2)}, {"moved": "0"}, RIGHT, ""),
    "a different result": (result(0), result(0.05), WRONG, "step 3 changes the weights differently"),
    "the rounding of a GPU": (result(0, is_on_cpu=False), result(0.05), RIGHT, "step result restored"),
    "the rounding of bf16": (result(0, epsilon=2**-7), result(0.125), RIGHT, "step result restored"),
    "one noisy number": (result(0, 0, 0), result(0, 0, 2), RIGHT, "step result restored"),
    "a result with dropout": (result(0) | DROPOUT, result(1) | OTHER, RIGHT, "random numbers remark"),
    "dropout": ({**DRAWN, "drawn": ()}, {**OTHER, "drawn": ()}, RIGHT, "random numbers remark those of torch differ"),
    "restored generators": (DRAWN, {}, RIGHT, "random numbers restored"),
    "an unused generator": ({}, {"random": {"torch": "?"}}, RIGHT, "random numbers not used"),
    "the data begins anew": (
        {"inputs": inputs("x{n}")},
        {"inputs": lambda n: inputs("x{n}")(n - 2)},
        WRONG,
        "step 3 gets the batch of step 1 again",
    ),
    "the last batch": ({"inputs": inputs("x{n}")}, {"inputs": lambda n: inputs("x{n}")(n % 5)}, WRONG, "step 5 gets"),
    "fewer parts": ({"inputs": inputs("a{n}", "b{n}")}, {"inputs": inputs("b{n}")}, WRONG, "gets another batch"),
    "no batch": ({"inputs": ()}, {}, UNKNOWN, "batches unknown the drill saw no batch"),
    "noise or samples": (DRAWN, {**OTHER, "inputs": inputs("?{n}")}, UNKNOWN, "may be other samples"),
    "not noise, for it is restored": (DRAWN, {"inputs": inputs("?{n}")}, WRONG, "step 3 gets another batch"),
    "noise beside the samples": (
        {**DRAWN, "inputs": inputs("x{n}", "z{n}")},
        {**OTHER, "inputs": inputs("x{n}", "z1")},
        RIGHT,
        "batches remark",
    ),
    "a mask proves nothing": (
        {**DRAWN, "inputs": inputs("mask", "x{n}")},
        {**OTHER, "inputs": inputs("mask", "?{n}")},
        UNKNOWN,
        "may be other samples",
    ),
    "outputs differ": ({"inputs": inputs("x{n}", "=a{n}")}, {"inputs": inputs("x{n}", "=b")}, RIGHT, ""),
    "only outputs are seen": ({"inputs": inputs("=a{n}")}, {"inputs": inputs("=b{n}")}, UNKNOWN, ""),
    "augmentation": (
        LOADED,
        {"inputs": inputs("?{n}"), "deliveries": loader("i{n}", "?{n}", "y{n}")},
        RIGHT,
        "batches remark",
    ),
    "equal indices only": (LOADED, {"inputs": inputs("?{n}"), "deliveries": loader("i{n}", "?{n}")}, UNKNOWN, ""),
    "other indices": (LOADED, {"inputs": inputs("?{n}"), "deliveries": loader("?", "?{n}")}, WRONG, "another batch"),
    "a shuffled evaluation": (LOADED, {"deliveries": loader("?", "?")}, RIGHT, "batches restored"),
    "constant inputs": ({**LOADED, "inputs": inputs("grid")}, {"deliveries": loader("?", "?")}, WRONG, "another batch"),
}


def text_of(verdict) -> str:
    return " ".join(report.as_text(verdict, None).split())


@pytest.mark.parametrize(("both", "instead", "outcome", "row"), TABLE.values(), ids=TABLE)
def test_the_repeated_steps_decide(both, instead, outcome, row):
    verdict = judge(start(FIRST, both), start(REPEATED, both | instead))
    assert verdict.outcome is outcome, text_of(verdict)
    assert row in text_of(verdict)
    assert sum(one.result is Result.NOT_RESTORED for one in verdict.findings) == (outcome is WRONG)


EXITED, TWO = {"ending": Ending.EXITED}, {"optimizers": (1, 2)}
IDLE = {"weights": lambda n: f"w{max(n, 4)}", "moments": "none"}
STARTS = {
    "one rank": (start(FIRST), start(REPEATED, {"moments": "?"}, only={"rank": 1}), WRONG, "on rank 1, the state of"),
    "one rank begins anew": (
        start(FIRST),
        start(REPEATED, {"weights": "w1.1", "moments": "m1.1"}, only={"rank": 1}),
        WRONG,
        "on rank 1, they are not those after step 2",
    ),
    "the second optimizer": (
        start(FIRST, **TWO),
        start(REPEATED, {"moments": "?"}, only={"optimizer": 2}, **TWO),
        WRONG,
        "the state of optimizer 2 (Adam) is not",
    ),
    "an optimizer is left out": (start(FIRST, **TWO), start(REPEATED), WRONG, "optimizer 2 (Adam) in its turn"),
    "from step 0": (start(FIRST), start([1, 2, 3]), WRONG, "it begins at step 0 again"),
    "one background save": (start(FIRST, saves_in_background=True), start([1, 2, 3]), UNKNOWN, "no end of a"),
    "two of them": (start(FIRST, save_steps=(2, 4), saves_in_background=True), start([1, 2, 3]), WRONG, "at step 0"),
    "it was still saving": (start(FIRST, is_saving=True), start([], **EXITED, status=1), UNKNOWN, "no end of a"),
    "with new weights": (start(FIRST), start([7, 8, 9]), WRONG, "not those from before the kill"),
    "nothing was saved": (
        start(FIRST, save_steps=(), may_have_written_tensors=True),
        start([1, 2, 3]),
        UNKNOWN,
        "saw no checkpoint before the kill",
    ),
    "a save was not seen": (
        start(FIRST, save_steps=(), may_have_written_tensors=True),
        start(REPEATED),
        RIGHT,
        "resumed after step 2",
    ),
    "nothing was learnt": (start(FIRST, IDLE), start(REPEATED, IDLE), UNKNOWN, "No weight has changed"),
    "an older checkpoint": (
        start(FIRST, save_steps=(2, 4)),
        start(REPEATED),
        RIGHT,
        "checkpoint remark it loads that of",
    ),
    "it finishes": (start(FIRST), start(REPEATED, **EXITED, status=0), RIGHT, ""),
    "it finishes early": (start(FIRST), start([3], **EXITED, status=0), WRONG, "ends after 1 of the repeated steps"),
    "it does nothing": (start(FIRST), start([], **EXITED, status=0), WRONG, "ends before its first step"),
    "it fails": (start(FIRST), start([], **EXITED, status=1, output=("KeyError",)), WRONG, "job: KeyError"),
    "it fails later": (start(FIRST), start([3], **EXITED, status=1), WRONG, "fails with status 1 after 1 of"),
    "it fails without a save": (
        start(FIRST, save_steps=(), may_have_written_tensors=True),
        start([], **EXITED, status=1),
        UNKNOWN,
        "saw no checkpoint",
    ),
    "it fails in a new step": (start(FIRST), start(range(3, 9), **EXITED, status=1), UNKNOWN, "may not be the cause"),
    "only an export": (start(FIRST, has_step_goal=False), start([1, 2, 3]), UNKNOWN, "has no optimizer state"),
    "it is killed": (start(FIRST), start([], **EXITED, status=-9), UNKNOWN, "was killed by signal 9"),
    "its port is taken": (
        start(FIRST),
        start([], **EXITED, status=1, shows_outside_cause=True),
        UNKNOWN,
        "failed with status 1",
    ),
    "it hangs": (start(FIRST), start([3], ending=Ending.TIMED_OUT), UNKNOWN, "stood still after step 1"),
    "it restarts": (start(FIRST), start(REPEATED, {"pid": lambda n: n}), UNKNOWN, "as the same rank"),
    "other ranks": (start(FIRST), start([], updates=(update(3),)), UNKNOWN, "has other ranks"),
}


@pytest.mark.parametrize(("first", "second", "outcome", "words"), STARTS.values(), ids=STARTS)
def test_whole_starts(first, second, outcome, words):
    assert verdict_if_incomparable(first) is None
    verdict = judge(first, second)
    assert verdict.outcome is outcome, text_of(verdict)
    assert words in text_of(verdict)


@pytest.mark.parametrize(
    ("first", "words"),
    [
        (start([], ending=Ending.NOT_STARTED, error="x: No such file"), "did not start: x: No such file."),
        (start([1], ending=Ending.PROBE_FAILED, error="TypeError"), "could not read the job: TypeError."),
        (start([], ending=Ending.UNSEEN), "cannot see into it"),
        (start([], ending=Ending.TIMED_OUT), "no step of an optimizer"),
        (start([], updates=(update(5),), ending=Ending.RANKS_MISSING), "Only 1 of 2 ranks"),
        (start([1, 2], **EXITED, status=0), "ended after step 2, before the kill at step 5"),
        (start([1, 2], **EXITED, status=3), "failed with status 3 after step 2"),
        (start([], **EXITED, status=0), "no step of an optimizer"),
        (start([], **EXITED, status=0, is_probed=False), "saw no Python"),
        (start(FIRST, save_steps=()), "saw no checkpoint before the kill"),
        (start([1], **EXITED, status=0, save_steps=(), has_step_goal=False), "the drill saw no checkpoint"),
        (start([1], ending=Ending.TIMED_OUT, has_cuda_graph=True), "captured a CUDA graph"),
        (start(FIRST, {"pid": lambda n: n // 3}), "as the same rank"),
    ],
)
def test_a_first_start_that_gives_nothing_to_compare(first, words):
    assert verdict_if_incomparable(first).outcome is UNKNOWN
    assert words in verdict_if_incomparable(first).reason


@pytest.mark.parametrize(
    ("watch", "ending"),
    [
        (Watch(seconds_without_step=99), None),
        (Watch(seconds_without_step=101), Ending.TIMED_OUT),
        (Watch(world=2, waiting_rank_count=1), None),
        (Watch(world=2, waiting_rank_count=2), Ending.KILLED),
        (Watch(world=2, waiting_rank_count=1, seconds_without_step=GRACE_SECONDS + 1), Ending.RANKS_MISSING),
        (Watch(status_or_error="No such file"), Ending.NOT_STARTED),
        (Watch(status_or_error=1), Ending.EXITED),
        (Watch(status_or_error=0, has_processes=False), Ending.EXITED),
        (Watch(status_or_error=0), None),  # a shell script has put the job into the background
        (Watch(status_or_error=0, seconds_without_step=GRACE_SECONDS + 1), Ending.EXITED),
        (Watch(seconds_unseen=GRACE_SECONDS - 1), None),
        (Watch(seconds_unseen=GRACE_SECONDS + 1), Ending.UNSEEN),
        (Watch(waiting_rank_count=1, has_probe_failed=True), Ending.PROBE_FAILED),
    ],
)
def test_when_a_start_is_over(watch, ending):
    assert ending_of(watch, timeout=100) is ending


@pytest.mark.parametrize(("save_steps", "steps"), [((), 20), ((5, 10), 10), ((19,), 3)])
def test_the_second_start_repeats_all_steps_since_the_last_save(save_steps, steps):
    assert goal_of_repetition(start([], last_step=20, save_steps=save_steps)).fewest_steps == steps


@pytest.mark.parametrize(
    ("goal", "progress", "save_steps", "last_step"),
    [
        (Goal(fewest_steps=14), {}, [10], 14),
        (Goal(awaits_save=True), {}, [10, 20], 13),
        (Goal(awaits_save=True), {}, range(1, 99), 5),
        (Goal(awaits_save=True, most_steps=30), {}, [], 30),
        (Goal(awaits_save=True, most_seconds=20), {}, [], 20),
        (Goal(awaits_save=True, awaits_epoch=True), {"epoch_ended_after": 14}, [10, 20], 23),
        (Goal(fewest_steps=3, step_by_saved_weights={"w": 3}), {"steps_before_load": 6}, [], 9),
        (Goal(fewest_steps=3, step_by_saved_weights={"w": 3}), {}, [], 51),
    ],
)
def test_when_the_job_is_killed(goal, progress, save_steps, last_step):
    def is_last(n):
        return is_reached(goal, Progress(step=n, seconds=n, **progress), [save for save in save_steps if save < n])

    assert next(filter(is_last, range(1, 99))) == last_step


@pytest.mark.parametrize(("save_steps", "expected"), [([10], False), ([10, 20], True)])
def test_a_job_that_saves_in_the_background_trains_until_its_next_save(save_steps, expected):
    assert is_reached(Goal(awaits_save=True), Progress(step=23), save_steps, is_in_background=True) is expected


@pytest.mark.parametrize(("steps", "kept"), [([3, 4], 2), ([1, 3, 4], 2), ([8, 9, 3, 4], 2), ([1, 2, 3, 4], 4)])
def test_steps_before_the_load_do_not_count(steps, kept):
    assert without_warm_up(start(FIRST), start(steps)).steps_made == kept


def test_the_cost_is_the_time_until_the_job_is_back():
    cost = judge(start(FIRST), start(REPEATED)).cost
    assert cost == Cost(resumed_after=2, steps=3, seconds=9.0, seconds_to_first_step=7.0)


def test_json_has_the_verdict_and_the_ranks():
    found = json.loads(report.as_json(judge(*STARTS["one rank"][:2]), Path("logs")))

    assert list(found) == [
        "verdict",
        "status",
        "reason",
        "findings",
        "cost",
        "output",
        "not_tried",
        "checkpoints",
        "logs",
    ]
    assert (found["verdict"], found["status"], found["logs"]) == ("wrong", 1, "logs")
    assert [(row["part"], row["ranks"]) for row in found["findings"] if row["remedy"]] == [("optimizer", [1])]


def test_a_job_that_begins_at_step_0_again_is_referred_to_the_wrapper_for_a_resume_flag():
    text = report.as_text(judge(start(FIRST), start([1, 2, 3])), None)
    assert "See docs/resumable.md#a-script-that-resumes-only-with-a-flag" in text


def test_each_remedy_links_to_a_heading():
    links = {one.link for one in vars(findings).values() if isinstance(one, Remedy)}
    assert links
    for page, anchor in (link.split("#") for link in links):
        assert f"\n## {anchor.replace('-', ' ')}\n" in (Path(__file__).parents[3] / page).read_text().lower()
