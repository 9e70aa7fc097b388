"""How the entries of a history add up."""

from __future__ import annotations

import json
import time
from dataclasses import replace
from itertools import count
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv_command.screen import account_lines
from rdzv_core.events import (
    Event,
    JoinGivenUp,
    MembersLost,
    NodeFailed,
    NoticeGiven,
    ProgressResumed,
    RoundCompleted,
    RoundDecided,
    RoundStalled,
    RunClosed,
)
from rdzv_core.runs import Account, Cost, JobStopped, read_account, read_events
from rdzv_core.text import show_duration
from rdzv_engine.history.entries import KINDS, encode_event
from rdzv_engine.history.stored_totals import add_up
from rdzv_engine.machine.overview import overview
from rdzv_engine.machine.state.register import Register
from rdzv_engine.machine.state.rules import Rules
from rdzv_engine.machine.state.view import View
from rdzv_engine.runs.past import past_of

_writers = count()


def event(kind: type[Event], second: int = 0, **facts: Any) -> Event:
    at = time.strftime("%Y-%m-%d %H:%M:%S.000 UTC", time.gmtime(second))
    return kind(run_id="job", node_id=f"n{next(_writers)}", backend="redis", at=at, **facts)


def begins(number: int, idle: float = 0.0, short: float = 0.0, job: str = "a") -> Event:
    return event(RoundDecided, round=number, round_id=f"{job}{number}", world=2, reason="", idle=idle, short=short)


def lost(number: int, *hosts: str) -> Event:
    return event(MembersLost, round=number, lost=len(hosts), hosts=hosts, node_ids=tuple(f"id-{h}" for h in hosts))


def notice(number: int, host: str) -> Event:
    return event(NoticeGiven, round=number, reason="", hosts=(host,), node_ids=(f"id-{host}",))


def failed(number: int, host: str = "") -> Event:
    return event(NodeFailed, round=number, host=host, reason="")


def hung(number: int, host: str, seconds: float) -> Event:
    return event(RoundStalled, round=number, host=host, reason="", seconds=seconds)


def resumed(number: int, outage: float, since: int | None = None, repeated: int | None = None) -> Event:
    since = number - 1 if since is None else since
    return event(ProgressResumed, round=number, rank=0, outage=outage, last_round=since, repeated=repeated)


def ends(second: int, outcome: str = "success") -> Event:
    return event(RunClosed, second, by="n", outcome=outcome, reason="")


def alive(second: int, number: int, waited: float = 0.0) -> Event:
    return event(JobStopped, second, round=number, reason="", waited=waited)


def all_new(second: int, number: int, waited: float = 1.0) -> list[Event]:
    about = {"round": number, "round_id": f"at{second}", "world": 2}
    decided = event(RoundDecided, second, **about, reason="", joined=("a", "b"))
    return [decided, event(RoundCompleted, second, **about, rank=0, waited=waited)]


def account(*events: Event, now: float | None = None) -> Account:
    return read_account([encode_event(one) for one in events], now)


CASES = {
    "a loss, and the wait for a replacement": (
        [lost(1, "a", "b"), begins(2, idle=50, short=45), resumed(2, 60)],
        {"loss": (2, 1, 15), "waiting": (0, 0, 45)},
        True,
    ),
    "a crash beside a loss is a fault, and no restart": (
        [lost(1, "a"), failed(1, "b"), begins(2, idle=2), resumed(2, 10)],
        {"loss": (1, 1, 10), "failure": (1, 0, None)},
        True,
    ),
    "a node that has given notice is not lost, whatever the next leader says": (
        [notice(1, "a"), lost(1, "a"), lost(1, "a", "b"), begins(2), resumed(2, 8)],
        {"loss": (1, 0, None), "notice": (1, 1, 8)},
        True,
    ),
    "without steps, only what the leader has seen is known": (
        [hung(1, "a", 600), begins(2, idle=3)],
        {"hang": (1, 1, 603)},
        False,
    ),
    "with steps, the time of a hang counts once": (
        [hung(1, "a", 600), begins(2, idle=3), resumed(2, 640)],
        {"hang": (1, 1, 640)},
        True,
    ),
    "restarts without progress between them share the starts": (
        [lost(1, "a"), begins(2, idle=2), failed(2), begins(3, idle=8), resumed(3, 70, since=1)],
        {"loss": (1, 1, 32), "failure": (1, 1, 38)},
        True,
    ),
    "a node that has missed some progress does not count its time again": (
        [failed(1), begins(2), resumed(2, 5), failed(2), begins(3, idle=1), resumed(3, 900, since=1)],
        {"failure": (2, 2, 6)},
        False,
    ),
    "workers that run on while the job waits lose less": (
        [lost(1, "a"), begins(2, idle=100, short=100), resumed(2, 80)],
        {"loss": (1, 1, None), "waiting": (0, 0, 80)},
        True,
    ),
    "entries come late, and twice": (
        [begins(2), resumed(2, 5), begins(3), failed(1), resumed(2, 5.1), failed(1), lost(2, "a"), resumed(3, 7)],
        {"loss": (1, 1, 7), "failure": (1, 1, 5)},
        True,
    ),
    "rounds without any entry are counted, and get no cause": (
        [begins(2), begins(9)],
        {"other": (0, 2, None), "unknown": (0, 6, None)},
        False,
    ),
    "all nodes are killed": ([alive(10, 1), lost(1, "a", "b"), *all_new(55, 2)], {"outage": (1, 1, 45)}, False),
    "all nodes are preempted": ([notice(1, "a"), alive(10, 1), *all_new(55, 2)], {"outage": (1, 1, 45)}, False),
    "a job is cancelled": ([alive(9, 1), lost(1, "a"), alive(10, 1, waited=0.2)], {}, True),
    "one host dies, and the job is requeued later": (
        [lost(1, "a"), alive(70, 1, waited=60), lost(1, "b"), *all_new(100, 2)],
        {"loss": (1, 0, None), "waiting": (0, 0, 60), "outage": (1, 1, 30)},
        False,
    ),
    "spares take over": ([alive(10, 1), lost(1, "a", "b"), *all_new(25, 2, waited=20)], {"loss": (2, 1, None)}, False),
    "a member stays": ([alive(10, 1), lost(1, "a"), begins(2, idle=3)], {"loss": (1, 1, 3)}, False),
    "without a sign of life, a long round is no outage": (all_new(9000, 2), {"other": (0, 1, None)}, False),
    "the last failure restarts nothing": ([failed(1, "a"), ends(9, "failed")], {"failure": (1, 0, None)}, True),
}


@pytest.mark.parametrize(("events", "causes", "is_complete"), CASES.values(), ids=CASES)
def test_account_sums_faults_restarts_and_lost_time_by_cause(events: list[Event], causes: dict, is_complete: bool):
    found = account(begins(1), *events)
    assert {cause: (cost.faults, cost.restarts, cost.seconds) for cause, cost in found.causes.items()} == causes
    assert found.is_time_complete == is_complete


@pytest.mark.parametrize(("events", "causes", "_"), CASES.values(), ids=CASES)
def test_event_list_shows_the_same_outages_and_losses_as_the_account(events: list[Event], causes: dict, _):
    shown = [*read_events(map(encode_event, [begins(1), *events]), has_nodes=False)]
    stops = ("outage" in causes) + bool(account(begins(1), *events).stopped)
    assert sum(isinstance(one, JobStopped) for one in shown) == stops
    assert sum(one.lost for one in shown if isinstance(one, MembersLost)) == causes.get("loss", [0])[0]


def test_account_is_the_same_whether_or_not_the_register_expired_during_a_pause():
    def after_pause(number: int, *found: Event) -> Account:
        before = [begins(1), failed(1, "a"), begins(2), resumed(2, 5), alive(60, 2), *found]
        return account(
            *before, *all_new(1260, number), hung(number, "b", 9), begins(number + 1), resumed(number + 1, 20)
        )

    assert after_pause(1) == after_pause(3, lost(2, "a", "b"))
    assert (after_pause(1).rounds, after_pause(1).lost_seconds) == (4, 1225)


def ctrl_c(second: int, host: str, waited: float = 0.0) -> Event:
    return replace(alive(second, 1, waited), node_id=f"id-{host}", interrupted=True)


INTERRUPTIONS = {  # the events of round 1, the state of the run, and the hosts with a fault
    "on all nodes": ([ctrl_c(60, "a"), lost(1, "a"), ctrl_c(60, "b")], "stopped", []),
    "in one terminal after the other": ([ctrl_c(50, "a"), lost(1, "a"), ctrl_c(60, "b", 9)], "stopped", []),
    "in a job without restarts": ([lost(1, "a"), ends(60, "failed"), ctrl_c(60, "a")], "stopped", []),
    "the next command closes the run": ([ctrl_c(60, "a"), ends(90, "failed")], "stopped", []),
    "after a real loss": ([lost(1, "a"), ctrl_c(60, "b", 9)], "stopped", ["a"]),
    "after a crash": ([replace(failed(1, "a"), reason="KeyError"), ctrl_c(60, "b")], "stopped", ["a"]),
    "on a node that had finished": ([ctrl_c(50, "a"), ends(60)], "succeeded", []),
    "none, but a kill": ([alive(60, 1)], "lost", []),
    "none, but a failure": ([alive(50, 1), lost(1, "a"), ends(60, "failed")], "failed", ["a"]),
}


@pytest.mark.parametrize(("events", "label", "hosts"), INTERRUPTIONS.values(), ids=INTERRUPTIONS)
def test_ctrl_c_stops_a_job_and_hides_no_fault(events: list[Event], label: str, hosts: list[str]):
    events = [*all_new(0, 1), *events]
    shown, found = [*read_events(map(encode_event, events), has_nodes=False)], account(*events)
    seen = overview(View(register=None, records=()), past_of(shown))
    assert (seen.label, "Last failure" in seen.sentence or label == "failed") == (label, bool(hosts))
    assert (found.outcome, found.seconds, [*found.hosts]) == (seen.outcome, 60, hosts)


@pytest.mark.parametrize("number", [1, 2])
def test_the_pause_after_ctrl_c_is_no_part_of_the_job(number: int):
    found = account(begins(1), ctrl_c(60, "a"), *all_new(50_000, number), ends(50_030))
    assert (found.sentence, found.causes, found.row[1]) == ("Succeeded after 2 rounds in 90 s.", {}, "0")


def test_totals_count_nothing_twice_when_a_liveness_entry_is_replaced():
    entries = long_job(30)
    totals = add_up([*entries, encode_event(alive(5, 30))]).new_totals_entry
    later = [encode_event(one) for one in (alive(9, 30), *all_new(20, 31))]
    assert read_account([*entries, totals, *later]) == read_account([*entries, *later])


def test_account_is_rendered_as_a_summary_and_a_table_of_causes():
    first = [begins(1), lost(1, "gpu-7"), begins(2, idle=50, short=45), resumed(2, 60, repeated=1200)]
    second = [failed(2, "gpu-7"), begins(3), resumed(3, 35), ends(7800)]

    assert account_lines(account(*first, *second)) == [
        "",
        "Succeeded after 3 rounds in 2 h 10 min; at least 95 s were lost to 2 restarts, plus 1,200 repeated steps.",
        "",
        "CAUSE              FAULTS  RESTARTS  TIME LOST",
        "lost nodes         1       1         15 s",
        "failures           1       1         35 s",
        "waiting for nodes                    45 s",
        "total                                >= 95 s",
        "",
        "Hosts with most faults: gpu-7 (1 lost node, 1 failure).",
    ]


@pytest.mark.parametrize(
    ("events", "now", "sentence"),
    [
        ([begins(1)], 90.0, "So far 1 round in 90 s."),
        ([begins(1), alive(16, 1)], 90.0, "So far 1 round in 90 s."),
        ([begins(1), alive(16, 1)], None, "Stopped after 1 round in 16 s."),
        ([begins(1, job="job11111111"), alive(16, 1), begins(1, job="job22222222")], 90.0, "So far 1 round in 90 s."),
        (
            [begins(1), begins(2), replace(resumed(2, 4.2, repeated=140), repeated_seconds=14)],
            None,
            "So far 2 rounds; 4.2 s were lost to 1 restart, plus 140 repeated steps (about 14 s).",
        ),
        ([begins(1), begins(2)], None, "So far 2 rounds."),
        (
            [begins(1), begins(2, idle=4), ends(9, "failed")],
            90.0,
            "Failed after 2 rounds in 9.0 s; at least 4.0 s were lost to 1 restart.",
        ),
        (
            [begins(1), begins(2), ends(9), begins(1, job="b"), ends(5, "closed")],
            None,
            "Closed by hand after 1 round in 5.0 s.",
        ),
    ],
)
def test_summary_sentence_omits_unknown_figures(events: list[Event], now: float | None, sentence: str):
    assert account(*events, now=now).sentence == sentence


def test_a_history_that_was_cut_without_totals_says_so():
    found = account(failed(86, "a"), begins(87), ends(9))
    assert (found.rounds, found.began, found.seconds, found.dropped) == (87, None, None, None)
    assert found.causes == {"failure": Cost(faults=1, restarts=1), "unknown": Cost(restarts=85)}
    assert "no longer has the oldest entries" in found.remarks[-1]
    assert account(ends(9)) is None


def test_each_lost_node_is_shown_once():
    events = [begins(1), notice(1, "a"), lost(1, "a", "b"), lost(1, "b"), notice(1, "a"), begins(2), lost(2, "b")]
    shown = [(one.name, one.hosts) for one in read_events(map(encode_event, events)) if hasattr(one, "hosts")]
    assert shown == [("notice_given", ("a",)), ("members_lost", ("b",)), ("members_lost", ("b",))]


def long_job(rounds: int) -> list[bytes]:
    events = [begins(1)]
    for number in range(1, rounds):
        host = f"gpu-{number % 500}"
        events += [[lost(number, host), failed(number, "bad"), hung(number, host, 9), notice(number, host)][number % 4]]
        events += [begins(number + 1, idle=number % 7, short=number % 2)]
        events += [resumed(number + 1, 20.0, since=number - (number % 3 == 1 and number > 1), repeated=3)] * bool(
            number % 3
        )
    return [encode_event(one) for one in events]


@pytest.mark.parametrize("delay", [0, 5])
def test_totals_give_the_same_account_as_all_entries_and_do_not_grow(delay: int):
    """Other nodes write ``delay`` entries while one adds them up."""
    everything, kept, due, sizes = long_job(1000), [], {}, []

    for index, entry in enumerate(everything):
        kept.append(entry)
        if index % 12 == 0 and (totals := add_up(kept).new_totals_entry):
            due[index + delay] = totals
            sizes.append(len(totals))
        kept = [*kept, *([due[index]] if index in due else [])][-200:]

    whole, cut = read_account(everything), read_account(kept)
    assert replace(cut, dropped=0) == whole
    assert cut.dropped + len(list(read_events(kept))) == len(everything)
    assert (whole.causes["failure"].faults, next(iter(whole.hosts)), whole.is_time_complete) == (250, "bad", False)
    assert max(sizes) < 1.1 * sizes[len(sizes) // 4] < 4000


numbers = st.one_of(st.integers(-1, 6), st.integers(), st.floats(allow_nan=False, allow_infinity=False))
FIELDS = ("round", "lost", "idle", "short", "outage", "seconds", "last_round", "repeated", "silent")


@pytest.mark.fuzz
@given(
    st.lists(st.tuples(st.sampled_from(long_job(6)), st.dictionaries(st.sampled_from(FIELDS), numbers)), max_size=60)
)
def test_account_tolerates_arbitrary_numbers_in_history_entries(changes: list[tuple[bytes, dict]]):
    entries = [json.dumps(json.loads(entry) | change).encode() for entry, change in changes]
    if found := read_account(entries):
        assert account_lines(found)
        json.dumps(found.to_dict(), allow_nan=False)


def test_older_releases_skip_the_totals():
    totals = add_up(long_job(30)).new_totals_entry
    assert json.loads(totals)["event"].title() not in [kind.__name__ for kind in KINDS]


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.04, "0.0 s"),
        (9.96, "10 s"),
        (119.0, "119 s"),
        (3580.0, "1 h 0 min"),
        (7800.0, "2 h 10 min"),
        (2.7e5, "3 d 3 h"),
    ],
)
def test_a_duration_has_at_most_two_units(seconds: float, text: str):
    assert show_duration(seconds) == text


def waiting_job(*more: Event) -> list[bytes]:
    """It begins at second 100, and has waited since second 103."""
    first = event(RoundDecided, 100, round=1, round_id="a1", world=2, reason="")
    return [*map(encode_event, [first, lost(1, "b"), event(JobStopped, 148, round=1, reason="", waited=45.0), *more])]


@pytest.mark.parametrize(
    ("more", "now", "sentence"),
    [
        ([], 150.0, "So far 1 round in 50 s; 47 s were lost waiting for the next round."),
        ([], None, "Stopped after 1 round in 48 s; 45 s were lost waiting for the next round."),
        (
            [ends(153, "closed")],
            None,
            "Closed by hand after 1 round in 53 s; 50 s were lost waiting for the next round.",
        ),
        (
            [event(JoinGivenUp, 148, error="RendezvousTimeoutError", reason="nobody came", waited=45.0)],
            None,
            "Gave up after 1 round in 48 s; 45 s were lost waiting for the next round.",
        ),
    ],
)
def test_a_wait_that_no_round_follows_is_lost_time(more, now, sentence):
    account = read_account(waiting_job(*more), now)
    assert account.sentence == sentence
    assert account.causes["waiting"].seconds == account.lost_seconds == account.last_wait


def test_the_table_does_not_call_a_backoff_a_wait_for_nodes():
    found = account(begins(1), failed(1), begins(2, idle=2), resumed(2, 3, repeated=0), alive(20, 2, waited=5), now=22)
    assert found.table == [
        ("failures", "1", "1", "3.0 s"),
        ("waiting for the next round", "", "", "7.0 s"),
        ("total", "", "", "10 s"),
    ]


def test_the_table_ends_with_the_lost_time_of_the_list():
    found = account(begins(1), failed(1), begins(2), replace(resumed(2, 0.4, repeated=19), repeated_seconds=3.8))
    assert [(cause, lost_time) for cause, _, _, lost_time in found.table] == [
        ("failures", "0.4 s"),
        ("repeated steps", "3.8 s"),
        ("total", "4.2 s"),
    ]
    assert found.row[2] == "4.2 s"


def gone(second: int, host: str, silent: float) -> Event:
    return event(MembersLost, second, round=1, lost=1, hosts=(host,), node_ids=(f"id-{host}",), silent=silent)


def spares_take_over(*, startup: float | None = 2.0, idle: float = 0.0) -> list[Event]:
    """Their round forms at second 100."""
    decided, completed = all_new(100, 2, waited=99)
    return [replace(decided, idle=idle), completed, replace(alive(103, 2), startup=startup)]


TAKEOVERS = {  # the events, the time lost, and whether that is all of it
    "from the last keep-alive": ([alive(50, 1), gone(100, "a", 15), *spares_take_over()], 17, True),
    "from a later provisional stop": ([alive(88, 1), gone(100, "a", 15), *spares_take_over()], 14, True),
    "from the first loss": ([gone(60, "a", 0), alive(84, 1), gone(100, "b", 15), *spares_take_over()], 42, True),
    "after a crash": ([failed(1, "a"), *spares_take_over(idle=4)], 6, True),
    "after a hang": ([hung(1, "a", 600), *spares_take_over(idle=4)], 606, True),
    "without steps": ([gone(100, "a", 15), *spares_take_over(startup=None)], 15, False),
    "by an earlier release": ([gone(100, "a", 0), *spares_take_over(startup=None)], None, False),
    "a survivor knows better": ([gone(100, "a", 15), *spares_take_over(), resumed(2, 13)], 13, True),
}


@pytest.mark.parametrize(("events", "seconds", "is_complete"), TAKEOVERS.values(), ids=TAKEOVERS)
def test_a_restart_without_survivors_has_its_lost_time(events: list[Event], seconds: float | None, is_complete: bool):
    found = account(begins(1), *events, now=200)
    assert (found.lost_seconds, found.is_time_complete, found.repeated_steps) == (seconds, is_complete, None)


@pytest.mark.parametrize(
    "names_host",
    [
        pytest.param(replace(begins(1), joined=("gpu-1", "gpu-2"), joined_ids=("id-1", "id-2")), id="decision"),
        pytest.param(replace(alive(5, 1), node_id="id-2", addr="gpu-2"), id="only a provisional stop is left"),
    ],
)
def test_a_node_that_a_leader_has_named_by_id_counts_for_its_host(names_host: Event):
    by_id = replace(lost(1, "2"), hosts=("id-2",))
    events = [names_host, by_id, replace(begins(2), left=("id-2",))]
    assert account(*events).hosts == {"gpu-2": {"loss": 1}}

    *_, loss, decision = read_events(map(encode_event, events))
    assert loss.hosts == decision.left == ("gpu-2",)


def test_a_node_that_has_given_up_is_not_lost():
    gives_up = event(JoinGivenUp, 148, error="RendezvousTimeoutError", reason="nobody came", waited=45.0)
    events = [*read_events(waiting_job(gives_up), has_nodes=False)]
    rules = Rules(min_nodes=2, max_nodes=2, keep_alive_interval=5, ttl=15)
    register = Register(life="l", revision=1, write_id="w", rules=rules, round=1, round_id="a1", member_count=2)
    seen = overview(View(register=register, records=(), rank_by_member={"id-a": 0, "id-b": 1}), past_of(events))
    assert (seen.label, [node.label for node in seen.rows], seen.alive) == ("gave up", ["gave up", "lost"], 0)
