"""What a launcher tells the leader when its workers do not move."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from rdzv_engine.for_launcher import Place, Position, Restart, Standstill
from rdzv_launcher.rules.signs import WorkerSigns
from rdzv_launcher.watchers.hangs import INVENTED_GROUP, Hangs
from rdzv_launcher.watchers.interface import Round
from rdzv_launcher.worker.samples import Awaited, Gap
from tests.launcher.scenes import OPTIONS, begun, look, said, snapshot, unsaid

TIMEOUT, LIMIT = 100.0, 300.0
COUNTS = {"0g": 7, "1g": 2}
STACK = '  File "/work/train.py", line 7 in main\n'


def still(**changes: Any) -> WorkerSigns:
    """A worker whose counts last changed at the time 1."""
    return replace(
        WorkerSigns(last_collective_sign_at=1.0, has_joined_group=True, collective_count_by_group=COUNTS), **changes
    )


def watch(signs_at: Callable[[float], WorkerSigns], **more: Any) -> dict[int, Standstill | None]:
    """Watch one worker. Return the reports by their times."""
    hangs = begun(Hangs, hang_timeout=TIMEOUT)
    looks = {now: unsaid(look(hangs, now, signs_at(now), **more)) for now in range(1, 400, 5)}
    return {now: actions[0].standstill for now, actions in looks.items() if actions}


def idle_from(reports: dict[int, Standstill | None]) -> int | None:
    return next((now for now, report in reports.items() if report and not report.positions[0].works), None)


def report(now: float, *workers: WorkerSigns, world_size: int = 2, **options: Any) -> Standstill | None:
    hangs = begun(Hangs, **{"hang_timeout": TIMEOUT, **options})
    return next(
        (news.standstill for news in unsaid(look(hangs, now, *workers, round=Round(world_size=world_size)))), None
    )


def test_a_worker_is_reported_after_the_timeout_and_then_once_a_minute():
    assert list(watch(lambda _: still())) == [101, 161, 221, 281, 341]


@pytest.mark.parametrize("move", ["last_collective_sign_at", "progress_called_at"])
def test_worker_that_makes_progress_is_not_reported(move):
    assert watch(lambda now: still(**{move: now})) == {}


def test_nothing_is_reported_without_hang_timeout():
    assert report(1e9, still(), hang_timeout=None, stall_timeout=LIMIT) is None


def test_hang_report_is_withdrawn_when_the_worker_resumes():
    assert list(watch(lambda now: still(last_collective_sign_at=now if now > 110 else 1)).items())[1:] == [(111, None)]


def test_idle_time_counts_from_the_round_start_if_the_worker_never_progressed():
    assert idle_from(watch(lambda _: WorkerSigns(), round=Round(began_at=51))) == 151


@pytest.mark.parametrize(
    ("signs", "position"),
    [
        pytest.param(still(stack=STACK), Position(rank=0, where="main (train.py:7)", begun=COUNTS), id="asleep"),
        pytest.param(still(odd_state="odd"), Position(rank=0, state="odd", begun=COUNTS), id="an odd state"),
        pytest.param(
            still(awaited=Awaited.PEERS, pending_groups=("1g",)),
            Position(rank=0, waits=True, begun={"1g": 2, INVENTED_GROUP: 1}),
            id="only the group in which it waits",
        ),
        pytest.param(still(pending_groups=("1g",)), Position(rank=0, begun=COUNTS), id="an old sample shows no wait"),
        pytest.param(still(awaited=Awaited.LOADER), Position(rank=0, loads=True, begun=COUNTS), id="a DataLoader"),
        pytest.param(WorkerSigns(), Position(rank=0, begun={INVENTED_GROUP: 0}), id="before the first group"),
        pytest.param(
            WorkerSigns(awaited=Awaited.PEERS), Position(rank=0, waits=True, begun={INVENTED_GROUP: 1}), id="in it"
        ),
        pytest.param(
            still(may_wait_holding_gil=True), Position(rank=0, where="a call that holds the GIL", mute=True), id="mute"
        ),
        pytest.param(still(program_ended_at=2), Position(rank=0, exited=True, begun=COUNTS), id="exited"),
    ],
)
def test_hang_report_describes_the_position_of_a_worker(signs, position):
    assert report(200, signs).positions == (position,)


@pytest.mark.parametrize(
    ("sign", "text"),
    [
        ("ran_python_at", "process 7 runs Python code"),
        ("computed_at", "process 7 computes"),
        ("read_at", "process 7 reads"),
        ("wrote_at", "process 7 writes"),
        ("sent_at", "process 7 sends"),
        ("unwatchable_at", "its launcher cannot watch it"),
        ("maybe_worked_at", "this system does not show all its I/O"),
        ("in_debugger_at", "it is in a debugger"),
        ("own_pause_ends_at", "it has announced a pause"),
    ],
)
def test_busy_worker_counts_as_idle_one_timeout_after_its_last_activity(sign, text):
    reports = watch(lambda now: still(**{sign: min(now, 151)}, process_by_sign={sign: "process 7"}))
    assert reports[101].positions[0].sign == text
    assert idle_from(reports) == 251


def test_pause_requested_by_a_trainer_callback_does_not_delay_hang_detection():
    assert idle_from(watch(lambda _: still(progress_called_at=1, last_pause_ends_at=1800))) == 101


def test_hang_timer_restarts_after_a_suspension_or_a_notice():
    reports = watch(lambda _: still(), timers_reset_at=151)
    assert (min(reports), idle_from(reports)) == (251, 251)


def test_one_worker_alone_is_not_reported_while_it_works():
    assert report(200, still(ran_python_at=150), world_size=1) is None
    assert report(250, still(ran_python_at=150), world_size=1) is not None


def test_a_report_says_for_how_long_ranks_wait_and_whether_others_move():
    waits = still(last_collective_sign_at=50, awaited=Awaited.PEERS)
    assert [
        (one.seconds, one.moves)
        for one in (report(200, still(), waits), report(200, still(), still(last_collective_sign_at=199)))
    ] == [(150, False), (199, True)]


def test_the_end_of_the_last_worker_is_reported_at_once_and_not_repeated():
    hangs = begun(Hangs, hang_timeout=TIMEOUT)
    assert look(hangs, 10, still(), still(program_ended_at=9)) == []
    (news,) = look(hangs, 10.01, still(program_ended_at=10.01), still(program_ended_at=9))
    assert [position.exited for position in news.standstill.positions] == [True, True]
    assert look(hangs, 90, still(program_ended_at=10.01), still(program_ended_at=9)) == []


# --- stall_timeout for a program without steps ---------------------------------------------------------------


@pytest.mark.parametrize(
    ("workers", "overdue_at"),
    [
        pytest.param([still()], 301, id="asleep"),
        pytest.param(
            [still(ran_python_at=300, computed_at=300, read_at=300, wrote_at=300, sent_at=300)],
            301,
            id="whatever it does",
        ),
        pytest.param([still(), still(last_collective_sign_at=50)], 350, id="the last move of any worker"),
        pytest.param([still(), still(program_ended_at=50)], 350, id="the end of another worker"),
        pytest.param([still(in_debugger_at=50)], 350, id="it begins anew after a debugger"),
        pytest.param([WorkerSigns()], 300, id="before its first collective"),
        pytest.param([still(progress_called_at=1, own_pause_ends_at=500)], 500, id="a pause"),
    ],
)
def test_stall_timeout_is_the_hard_limit(workers, overdue_at):
    assert [report(now, *workers, stall_timeout=LIMIT).overdue for now in (overdue_at - 1, overdue_at)] == [False, True]


def test_stall_timeout_applies_even_if_shorter_than_hang_timeout():
    assert report(30, still(), stall_timeout=30) is None
    assert report(31, still(), stall_timeout=30).overdue


@pytest.mark.parametrize(
    ("signs", "more"),
    [
        pytest.param(still(), {"stall_timeout": None}, id="off"),
        pytest.param(still(), {"stall_timeout": "auto"}, id="auto"),
        pytest.param(still(), {"world_size": 1}, id="one worker"),
        pytest.param(still(progress_called_at=1, progress_count=1), {}, id="calls"),
        pytest.param(still(has_callback=True), {}, id="a callback"),
        pytest.param(still(progress_called_at=1, own_pause_ends_at=2e6), {}, id="a pause"),
        pytest.param(still(unwatchable_at=1e6), {}, id="an unknown worker"),
    ],
)
def test_hard_limit_needs_a_fixed_stall_timeout_and_several_known_workers_without_steps(signs, more):
    assert not report(1e6, signs, still(), **{"stall_timeout": LIMIT, **more}).overdue


def test_hard_limit_skips_the_startup_of_a_program_that_reported_steps_before():
    hangs = begun(Hangs, hang_timeout=TIMEOUT, stall_timeout=LIMIT)
    look(hangs, 1, still(progress_called_at=1, progress_count=1))
    hangs.begin(Round(number=2))
    assert not look(hangs, 1e6, still())[0].standstill.overdue


# --- the log -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("signs", "restart", "needs_stacks"),
    [
        (still(), Restart.STALL, True),
        (still(), Restart.LOSS, False),
        (still(last_collective_sign_at=199), Restart.STALL, False),
    ],
)
def test_the_stacks_are_needed_when_a_reported_hang_ends_the_round(signs, restart, needs_stacks):
    hangs = begun(Hangs, hang_timeout=TIMEOUT)
    look(hangs, 200, signs)
    assert hangs.needs_stacks(snapshot(200, signs, restart=restart)) == needs_stacks


@pytest.mark.parametrize(("now", "remedy"), [(200, "raise hang_timeout"), (400, "raise stall_timeout")])
def test_final_hang_report_has_stack_locations_and_the_log_names_the_option(now, remedy):
    hangs, workers = begun(Hangs, hang_timeout=TIMEOUT, stall_timeout=LIMIT), [still(stack=STACK)] * 2
    look(hangs, now, *workers)
    actions = list(
        hangs.explain(snapshot(now, *workers), {0: Place(rank=0, where="load (data.py:3)"), 1: Place(rank=1)})
    )
    (news,) = unsaid(actions)
    assert news.is_last
    assert [position.where for position in news.standstill.positions] == ["load (data.py:3)", "main (train.py:7)"]
    assert remedy in said(actions)


@pytest.mark.parametrize(
    ("signs", "reports"), [(still(), 1), (WorkerSigns(), 0), (still(missing_data="no counters"), 0)]
)
def test_stall_report_includes_collective_counts_only_if_all_are_known(signs, reports):
    assert len(list(begun(Hangs, stall_timeout=10).explain(snapshot(50, still(), signs), {}))) == reports


@pytest.mark.parametrize(
    ("signs", "warns_at", "word"),
    [
        (still(gaps=frozenset([Gap.BLOCKING_WAIT])), 1, "TORCH_NCCL_BLOCKING_WAIT"),
        (still(gaps=frozenset([Gap.CUDA_GRAPHS])), 1, "CUDA graphs"),
        (still(gaps=frozenset([Gap.TRANSFERS])), 1, "send and recv"),
        (still(missing_data="no counters"), 1, "backend has none"),
        (still(missing_data="no counters"), 1, "Only stall_timeout can end a hang"),
        (still(missing_data="no counters", gaps=frozenset([Gap.SEQUENCE_NUMBERS])), 1, "report the steps"),
        (still(missing_data="no counters", sampling_error="KeyError('pg')"), 101, "KeyError('pg')"),
        (still(missing_data="no counters", sampling_error="KeyError('pg')"), 101, "hang_timeout"),
        (still(increased_group_timeout=7200), 1, "raised the timeout"),
        (still(missing_data="no sample"), 101, "PYTHONPATH"),
    ],
)
def test_gap_in_hang_detection_is_logged_once(signs, warns_at, word):
    hangs = begun(Hangs, hang_timeout=TIMEOUT)
    lines = {now: said(look(hangs, now, signs, signs)).count(word) for now in (1, 100, 101, 200)}
    assert {now: count for now, count in lines.items() if count} == {warns_at: 1}


def test_a_torch_without_counters_is_logged_at_the_start_and_never_again():
    hangs = Hangs(OPTIONS | {"hang_timeout": TIMEOUT})
    assert "Only stall_timeout can end a hang" in said(hangs.begin(Round(has_counters=False)))
    assert not said(look(hangs, 1, still(missing_data="no counters")))
    assert not said(hangs.begin(Round(number=2, has_counters=False)))


@pytest.mark.parametrize(
    ("timeout", "this"),
    [(TIMEOUT, Round()), (None, Round(has_counters=False)), (TIMEOUT, Round(world_size=1, has_counters=False))],
)
def test_a_job_that_has_counters_or_needs_none_gets_no_warning(timeout, this):
    assert not said(Hangs(OPTIONS | {"hang_timeout": timeout}).begin(this))


def test_process_group_timeout_within_hang_timeout_gets_no_warning():
    assert not said(look(begun(Hangs, hang_timeout=7200), 1, still(increased_group_timeout=7200)))
