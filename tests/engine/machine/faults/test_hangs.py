"""What the counts of collectives show."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rdzv_engine import wire
from rdzv_engine.machine.faults.causes import stall_cause
from rdzv_engine.machine.faults.hangs import find_delay
from rdzv_engine.machine.state.report import Place, Position, Stall, Standstill
from rdzv_engine.node.follower.workers import _storable_standstill
from tests.engine.machine.reports import members


def waits(**begun):
    return {"waits": True, "where": "backward", "begun": begun}


def rests(where="load", **begun):
    return {"where": where, "begun": begun}


def works(**begun):
    return {"works": True, "where": "save", "begun": begun}


MUTE = {"mute": True}


def standing(*positions):
    """A host for each position."""
    return members(
        {"standstill": Standstill(seconds=60, positions=(Position(rank=n, **one),))} for n, one in enumerate(positions)
    )


@pytest.mark.parametrize(
    ("positions", "host"),
    [
        ([waits(a=8), rests(a=7), waits(a=8)], "h1"),
        ([waits(a=1), rests(a=0)], "h1"),
        ([MUTE, rests(a=7)], ""),
        ([MUTE, waits(a=8)], ""),
        ([MUTE, waits(a=8), rests(a=7)], "h2"),
        ([waits(a=8), waits(b=3), rests(b=2)], "h2"),
        ([waits(a=8), rests(a=7), rests(b=2)], "h1"),
        ([waits(a=8), waits(a=8)], ""),
        ([waits(a=8), rests(a=8)], ""),
        ([waits(a=8), waits(b=3)], ""),
        ([waits(a=8), rests(a=7), rests(a=7)], ""),
        ([*[waits(a=8)] * 3, rests(a=7), rests(a=7)], "h3"),
        ([*[waits(a=8)] * 3, rests(a=7), rests("other", a=7)], ""),
        ([waits(a=8), rests("", a=7)], "h1"),
        ([waits(a=8), rests(a=7), {"state": "stopped by a signal"}], "h2"),
        ([{**waits(a=8), "state": "stuck in the kernel"}, rests(a=7)], "h1"),
    ],
)
def test_hang_is_blamed_on_the_rank_that_is_behind_and_not_waiting(positions, host):
    assert stall_cause(standing(*positions), 1).blamed_host == host


@pytest.mark.parametrize(
    "positions",
    [
        [rests(a=8), rests(a=7)],
        [waits(a=8), works(a=7)],
        [waits(a=8), rests(a=7), works(b=1)],
        [{**waits(a=8), "works": True}, rests(a=7)],
    ],
    ids=["nobody waits", "the late rank works", "it may wait for one that works", "asynchronous"],
)
def test_no_hang_while_a_rank_works_or_no_rank_waits(positions):
    assert stall_cause(standing(*positions), 1) is None


@pytest.mark.parametrize(
    ("positions", "hangs"),
    [
        ([waits(a=8), waits(a=8)], False),
        ([waits(a=8), rests(a=8)], False),
        ([waits(a=8), rests(a=7)], True),
        ([waits(a=8), {**rests(a=8), "loads": True}], True),
    ],
)
def test_missing_report_prevents_a_hang_verdict_unless_other_nodes_show_a_cause(positions, hangs):
    assert (stall_cause(standing(*positions), 1, has_all_reports=False) is not None) == hangs
    delay = find_delay(standing(*positions), 1, has_all_reports=False)
    assert (
        delay is None
        if hangs
        else delay.reason.endswith("a node that is cut off from the backend may still be working")
    )


@pytest.mark.parametrize(
    "positions", [[MUTE], [MUTE, MUTE], [MUTE, {"exited": True}], [MUTE, works(a=7)], [MUTE | works(), rests(a=7)]]
)
def test_rank_without_samples_counts_as_a_delay_and_not_as_a_hang(positions):
    assert stall_cause(standing(*positions), 1) is None
    assert find_delay(standing(*positions), 1).is_job_still


def with_standstill(records, **changes):
    return [replace(r, report=replace(r.report, standstill=replace(r.report.standstill, **changes))) for r in records]


@pytest.mark.parametrize("has_all_reports", [True, False])
def test_hard_limit_ends_a_round_only_if_all_nodes_are_overdue_and_a_worker_lives(has_all_reports):
    first, second = standing(rests(a=7), works(a=7))
    assert stall_cause([first, *with_standstill([second], overdue=True)], 1, has_all_reports=has_all_reports) is None
    assert (
        stall_cause(with_standstill([first, second], overdue=True), 1, has_all_reports=has_all_reports).blamed_host
        == ""
    )
    assert (
        stall_cause(with_standstill(standing({"exited": True}), overdue=True), 1, has_all_reports=has_all_reports)
        is None
    )


def test_a_rank_that_has_exited_is_named_and_its_host_is_not_blamed():
    cause = stall_cause(standing(waits(a=8), {"exited": True, "begun": {"a": 7}}), 1)
    assert (cause.blamed_host, cause.reason) == ("", "rank 1 on h1 has exited; rank 0 on h0 waits in backward")


def test_stall_blame_prefers_collective_counts_to_stack_traces():
    def stalled(record, guess):
        stall = Stall(rank=0, step=1, seconds=9, places=(Place(rank=0, where="x", waits=guess),))
        return replace(record, report=replace(record.report, stall=stall))

    nodes = [*map(stalled, standing(waits(a=8), works(a=7)), [False, True], strict=True)]
    assert stall_cause(nodes, 1).blamed_host == "h1"


def test_a_delay_names_who_keeps_whom_waiting_for_how_long_and_where():
    delay = find_delay(standing(works(a=7), {**waits(a=8), "count": 8}, waits(a=8)), 1)
    assert delay.reason == (
        "rank 0 on h0 has kept 9 ranks waiting in backward for 60 s; it works in save. "
        "No restart, because rank 0 may be at work"
    )

    assert find_delay(with_standstill(standing(works(a=7), rests(a=7)), moves=True), 1) is None
    assert delay.is_job_still
    assert not find_delay(with_standstill(standing(works(a=7), waits(a=8)), moves=True), 1).is_job_still

    assert find_delay(standing({**works(a=7), "sign": "process 9 (wandb) reads"}, rests(a=7)), 1).reason == (
        "the job has not moved for 60 s: rank 0 on h0 is in save; rank 1 on h1 is in load. "
        "No restart, because rank 0 may be at work: process 9 (wandb) reads"
    )
    assert find_delay(standing({**waits(a=8), "works": True}, waits(a=8)), 1).awaited_member is None


@pytest.mark.parametrize("last", [{"works": True}, {"waits": True}, {}])
def test_oversized_hang_report_fits_a_record_and_keeps_each_kind_of_position(last):
    begun = {f"{group:08}n": 2**60 for group in range(100)}
    large = {"where": 'é"' * 200, "state": "x" * 200, "sign": "y" * 200, "exited": True, "begun": begun}
    kinds = [{"works": True}, {"waits": True}, {}]
    kinds = [kind for kind in kinds if kind != last] * 30 + [last]
    positions = [
        Position(rank=10**6 + n, **{**large, "where": f"{n}{large['where']}"}, **k) for n, k in enumerate(kinds)
    ]
    (record,) = members(
        [{"standstill": _storable_standstill(Standstill(seconds=1e8, positions=tuple(positions), moves=True))}]
    )

    read = wire.decode_record(wire.encode_record(record))

    assert read.report == record.report
    assert {(p.works, p.waits) for p in read.report.standstill.positions} == {
        (True, False),
        (False, True),
        (False,) * 2,
    }
