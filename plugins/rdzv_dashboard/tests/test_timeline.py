"""The picture of a history, without a server."""

from __future__ import annotations

import json
import time
from collections import Counter
from dataclasses import replace
from pathlib import Path
from typing import Any
from xml.etree.ElementTree import fromstring

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rdzv_dashboard.layout import Layout
from rdzv_dashboard.phases import phases
from rdzv_dashboard.store import Run
from rdzv_dashboard.timeline import draw, draw_for_page

from rdzv_core.command import main
from rdzv_core.events import (
    Event,
    MembersLost,
    NodeFailed,
    NodesWaiting,
    NoticeGiven,
    RoundCompleted,
    RoundDecided,
    RoundStalled,
    RunClosed,
)
from rdzv_core.runs import JobStopped, NodeOverview, Overview, read_account, read_events

SVG = "{http://www.w3.org/2000/svg}"


def at(second: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S.000 UTC", time.gmtime(second))


def decided(second: int, number: int, world: int, *, leader: str = "one", **more: Any) -> Event:
    values = {"round": number, "round_id": "", "world": world, "reason": "", "addr": leader, **more}
    return RoundDecided(run_id="job", node_id=f"id of {leader}", backend="redis", at=at(second), **values)


def completed(second: int, number: int, *, waited: float = 1.0) -> Event:
    values = {"round": number, "round_id": "", "rank": 0, "world": 1, "waited": waited}
    return RoundCompleted(run_id="job", node_id="a", backend="redis", at=at(second), **values)


def lost(second: int, *hosts: str) -> Event:
    values = {"round": 1, "lost": len(hosts), "hosts": hosts}
    return MembersLost(run_id="job", node_id="a", backend="redis", at=at(second), **values)


def waiting(second: int) -> Event:
    return NodesWaiting(run_id="job", node_id="a", backend="redis", at=at(second), round=1, waiting=1)


def closed(second: int) -> Event:
    values = {"by": "a", "outcome": "success", "reason": "done"}
    return RunClosed(run_id="job", node_id="a", backend="redis", at=at(second), **values)


def told(events: list[Event], now: float | None = None) -> list[tuple]:
    return [(p.begin, p.end, p.round, "".join(sorted(p.hosts.elements()))) for p in phases(events, now)]


def test_a_run_that_loses_a_node_and_gets_another():
    events = [
        decided(100, 1, 2, joined=("a", "b")),
        completed(110, 1, waited=30.0),
        lost(200, "b"),
        decided(210, 2, 1, left=("b",)),
        completed(211, 2),
        waiting(300),
        decided(301, 3, 2, joined=("c",)),
        completed(302, 3),
        closed(400),
    ]

    assert told(events, now=999.0) == [
        (80, 110, None, "ab"),
        (110, 200, 1, "ab"),
        (200, 210, None, "a"),
        (210, 211, None, "a"),
        (211, 300, 2, "a"),
        (300, 301, None, "a"),
        (301, 302, None, "ac"),
        (302, 400, 3, "ac"),
    ]
    assert [phase.end for phase in phases(events) if phase.lost == Counter("b")] == [200]


def marks_by_row(events: list[Event]) -> list[tuple[str, list[str]]]:
    rows = []
    for element in fromstring(draw("job", events)):
        is_row_name = element.tag == f"{SVG}text" and element.find(f"{SVG}title") is not None
        if is_row_name:
            rows.append((element.text, []))
        elif rows and element.tag == f"{SVG}path":
            rows[-1][1].append(element.get("class"))
    return rows


@pytest.mark.parametrize(
    ("named_host", "rows"),
    [
        ("b", [("a", []), ("b", ["failed", "swapped"]), ("x", [])]),
        ("", [("a", []), ("b", ["swapped"]), ("x", []), ("no single host", ["failed"])]),
    ],
)
def test_a_swap_and_an_unblamed_failure_are_marked_on_the_row_of_the_host_that_they_name(named_host, rows):
    values = {"round": 1, "host": "", "reason": "", "named_host": named_host}
    events = [
        decided(100, 1, 2, joined=("a", "b")),
        completed(110, 1),
        NodeFailed(run_id="job", node_id="a", backend="redis", at=at(120), **values),
        decided(120, 2, 2, joined=("x",), left=("b",), swapped_out="b"),
        completed(121, 2),
        closed(200),
    ]
    assert marks_by_row(events) == rows


def test_two_node_losses_in_one_round_give_each_host_one_row():
    events = [decided(100, 1, 3, joined=("a", "b", "c")), completed(110, 1), lost(120, "b"), lost(130, "c")]
    events += [decided(130, 2, 1, left=("b", "c")), completed(131, 2)]
    assert marks_by_row(events) == [("a", []), ("b", ["lost"]), ("c", ["lost"])]


def test_a_run_that_goes_on_ends_now():
    events = [decided(100, 1, 1, joined=("a",)), completed(110, 1)]
    assert told(events, now=150.0)[-1] == (110, 150, 1, "a")


def test_a_node_that_restarts_its_workers_is_not_shown_as_lost():
    events = [decided(100, 1, 1, joined=("a",)), completed(110, 1), decided(120, 2, 1), completed(121, 2), closed(130)]
    assert told(events)[1:] == [(110, 120, 1, "a"), (120, 121, None, "a"), (121, 130, 2, "a")]


@pytest.mark.parametrize("dead", ["a", "b"], ids=["the leader", "another member"])
def test_a_lost_node_that_is_named_by_id_is_marked_on_the_row_of_its_host(dead: str):
    stored = [
        decided(100, 1, 2, joined=("a", "b"), joined_ids=("id of a", "id of b"), leader="a"),
        completed(110, 1),
        lost(200, f"id of {dead}"),
        decided(201, 2, 2, joined=("c",), left=(f"id of {dead}",), leader="c"),
        completed(202, 2),
    ]
    events = [*read_events(json.dumps(event.to_dict()).encode() for event in stored)]
    assert dict(marks_by_row(events)) == {"a": [], "b": [], "c": [], dead: ["lost"]}
    assert dead not in told(events)[-1][-1]


def test_the_bar_of_a_silent_node_ends_at_its_last_keep_alive():
    silent = replace(lost(200, "a"), silent=15.0)
    events = [decided(100, 1, 1, joined=("a",)), completed(110, 1), silent, decided(200, 2, 1, joined=("b",))]
    assert told(events)[1:3] == [(110, 185, 1, "a"), (185, 200, None, "")]


@pytest.mark.parametrize(
    ("state", "troubles", "last_round"),
    [
        ("restarting", ["", "failed"], (140, ("b", "failed"))),
        ("restarting", ["stalled", ""], (140, ("a", "hung"))),
        ("restarting", ["failed", "failed"], (140, ("no single host", "failed"))),
        pytest.param("restarting", ["", ""], (140, ("", "")), id="a request"),
        pytest.param("running", ["", "slow"], (150, ("", "")), id="the round goes on"),
    ],
)
def test_a_round_ends_with_its_mark_before_the_next_one_forms(state: str, troubles: list[str], last_round: tuple):
    events = [decided(100, 1, 2, joined=("a", "b")), completed(110, 1)]
    waits = JobStopped(run_id="job", node_id="a", backend="redis", at=at(148), round=1, reason="", waited=8.0)
    account = read_account([json.dumps(event.to_dict()).encode() for event in [*events, waits]], now=150.0)
    nodes = tuple(
        NodeOverview(state="waiting", rank=0, host=host, node_id=host, pid=1, trouble=trouble)
        for host, trouble in zip("ab", troubles, strict=True)
    )

    run = Run(Overview(state=state, sentence="", nodes=nodes), tuple(events), account)
    assert [(p.end, p.trouble) for p in phases(events, 150.0, run.round_end) if p.round] == [last_round]


@pytest.mark.parametrize(
    ("state", "trouble", "is_recorded", "faults"),
    [
        ("restarting", "failed", False, {"failure": 2}),
        ("restarting", "stalled", False, {"failure": 1, "hang": 1}),
        pytest.param("restarting", "failed", True, {"failure": 2}, id="the history has it already"),
        pytest.param("restarting", "", False, {"failure": 1}, id="a request"),
        pytest.param("running", "slow", False, {"failure": 1}, id="the round goes on"),
    ],
)
def test_the_summary_of_a_page_counts_a_fault_before_the_next_round_forms(state, trouble, is_recorded, faults):
    def failed(second: int, number: int) -> Event:
        return NodeFailed(run_id="job", node_id="a", backend="redis", at=at(second), round=number, host="", reason="")

    events = [decided(100, 1, 1, joined=("a",)), failed(110, 1), decided(110, 2, 1)]
    if is_recorded:
        events.append(failed(120, 2))
    account = read_account([json.dumps(event.to_dict()).encode() for event in events], now=150.0)
    node = NodeOverview(state="waiting", rank=0, host="a", node_id="a", pid=1, trouble=trouble)

    run = Run(Overview(state=state, sentence="", nodes=(node,)), tuple(events), account)
    assert {cause: cost.faults for cause, cost in run.present_account.causes.items()} == faults


@pytest.mark.parametrize(
    ("asked", "width"), [("328", 328), ("700", 700), ("960", 960), ("0", 280), ("5000", 960), ("", 960), ("wide", 960)]
)
def test_the_picture_of_a_page_has_its_width_and_leaves_the_summary_to_it(asked: str, width: int):
    events = [decided(100, 1, 2, joined=("a", "b")), completed(110, 1), lost(200, "b")]
    account = read_account([json.dumps(event.to_dict()).encode() for event in events], now=200.0)

    picture = fromstring(draw_for_page(Layout.for_page(asked), events, 200.0, account, None))

    assert picture.get("viewBox").split()[2] == str(width)
    texts = {text.text: float(text.get("x")) for text in picture.iter(f"{SVG}text")}
    assert {"a", "b", "lost", "swapped"} <= texts.keys()
    assert max(texts.values()) < width
    assert account.sentence not in texts
    assert account.sentence in draw("job", events, 200.0, account)


def test_a_node_that_leaves_was_there_before_the_oldest_entry():
    events = [completed(110, 7), lost(200, "b"), decided(201, 8, 1, left=("b",)), completed(202, 8), closed(300)]
    assert told(events)[1] == (110, 200, 7, "b")


def test_two_nodes_of_one_host():
    events = [
        decided(100, 1, 2, joined=("a", "a")),
        completed(110, 1),
        lost(200, "a"),
        decided(201, 2, 1, left=("a",)),
        completed(202, 2),
        closed(300),
    ]
    assert [hosts for *_, hosts in told(events)] == ["aa", "aa", "a", "a", "a"]


def test_hosts_with_the_same_history_share_a_row():
    hosts = tuple(f"host-{number:03}" for number in range(200))
    events = [decided(100, 1, 200, joined=hosts), completed(110, 1), lost(200, hosts[7]), closed(300)]
    labels = [text.text for text in fromstring(draw("job", events)).iter(f"{SVG}text")]
    assert {"host-000 and 198 more", "host-007"} <= {*labels}


def test_a_hang_and_a_failure_stand_on_the_row_of_their_host():
    def ended(kind: type[Event], second: int, number: int, host: str) -> Event:
        return kind(run_id="job", node_id="a", backend="redis", at=at(second), round=number, host=host, reason="")

    events = [
        *(decided(100, 1, 4, joined=("a", "b", "c", "d")), completed(110, 1), ended(RoundStalled, 200, 1, "b")),
        *(decided(200, 2, 4, idle=30.0), completed(201, 2), ended(NodeFailed, 300, 2, "")),
        *(decided(300, 3, 4), completed(301, 3), ended(NodeFailed, 400, 3, "c"), closed(400)),
    ]
    troubles = [(phase.end, *phase.trouble) for phase in phases(events) if phase.trouble[1]]
    assert troubles == [(170, "b", "hung"), (300, "no single host", "failed"), (400, "c", "failed")]
    marks, row = {}, "legend"
    for element in fromstring(draw("job", events)):
        row = element.text if element.find(f"{SVG}title") is not None and element.text else row
        marks.setdefault(row, []).extend({element.get("class")} & {"hung", "failed"})
    assert marks == {
        "legend": ["failed", "hung"],
        "a and 1 more": [],
        "b": ["hung"],
        "c": ["failed"],
        "no single host": ["failed"],
    }


def test_a_round_that_hangs_ends_at_its_last_move():
    facts = {"round": 1, "host": "a", "reason": "", "seconds": 600.0}
    hang = RoundStalled(run_id="job", node_id="a", backend="redis", at=at(900), **facts)
    events = [decided(100, 1, 1, joined=("a",)), completed(110, 1), hang, decided(900, 2, 1, idle=30.0)]
    assert [(phase.end, phase.trouble) for phase in phases(events) if phase.round] == [(270, ("a", "hung"))]


def test_a_preemption_of_all_nodes_is_a_mark_and_a_gap():
    about = {"run_id": "job", "node_id": "a", "backend": "redis", "round": 1, "reason": ""}
    events = [
        *(decided(100, 1, 1, joined=("a",)), completed(110, 1), NoticeGiven(**about, at=at(190), hosts=("a",))),
        *(JobStopped(**about, at=at(200)), decided(500, 2, 1, joined=("b",), left=("a",)), completed(500, 2)),
    ]

    assert told(events, now=600) == [
        (109, 110, None, "a"),
        (110, 200, 1, "a"),
        (499, 500, None, "b"),
        (500, 600, 2, "b"),
    ]

    picture = draw("job", events)
    assert (picture.count('class="preempted"'), picture.count(">no nodes<")) == (2, 1), "one mark is in the legend"


def test_text_from_the_store_stays_text():
    evil = "</text><script>alert(1)</script>\x1b[2J\ud800\0"
    events = [decided(100, 1, 1, joined=(evil,)), completed(110, 1), lost(200, evil), closed(300)]
    picture = draw(evil, events)
    assert {element.tag for element in fromstring(picture).iter()} == {
        SVG + tag for tag in ("svg", "style", "rect", "text", "path", "title")
    }
    assert "\x1b" not in picture


names = st.lists(st.sampled_from(["a", "b", "<b>"]), max_size=4).map(tuple)
common = {"run_id": st.just("job"), "node_id": names.map("".join), "backend": st.just("redis")}
common["at"] = st.one_of(
    st.text(), st.sampled_from([at(0), at(9), "0001-01-01 00:00:00.000 UTC", "9999-12-31 23:59:59.999 UTC"])
)
one = st.one_of(
    st.builds(RoundDecided, **common, world=st.integers(), idle=st.floats(allow_nan=False), joined=names, left=names),
    st.builds(RoundCompleted, **common, round=st.integers(), waited=st.floats(allow_nan=False)),
    st.builds(MembersLost, **common, hosts=names, silent=st.floats(allow_nan=False)),
    st.builds(NodeFailed, **common, round=st.integers(0, 2)),
    st.builds(NodesWaiting, **common),
    st.builds(RunClosed, **common),
)


@pytest.mark.fuzz
@given(st.lists(one, max_size=9), st.none() | st.floats(0, 2e9))
def test_any_history_can_be_drawn(events: list[Event], now: float | None):
    fromstring(draw("job", events, now))


def test_a_run_without_history(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    from rdzv_redis import RedisServer

    with RedisServer() as server:
        arguments = ["timeline", "job", "--endpoint", f"redis://{server.endpoint}", "-o", str(tmp_path / "job.svg")]
        assert main(arguments) == 1
    assert capsys.readouterr().err == "rdzv: The backend has no history of run 'job'.\n"
    assert not (tmp_path / "job.svg").exists()
