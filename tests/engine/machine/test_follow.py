"""What the register means for one node."""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import example, given

from rdzv_engine.machine import follow as module
from rdzv_engine.machine.follow import (
    Assignment,
    BeginAnew,
    Completed,
    Ended,
    OwnState,
    PageLookup,
    PageState,
    Republish,
    follow,
)
from rdzv_engine.machine.state.register import Bootstrap, Closed, Exclusion, Register
from tests.engine.machine.draw import known_registers, lookups, nodes, registers
from tests.engine.machine.script import rules

TABLE = Path(__file__).parent / "tables" / "follow.txt"
RULES = rules("2:4")


def cases() -> list[Any]:
    found = []
    for number, line in enumerate(TABLE.read_text().splitlines(), start=1):
        if "|" in line and not line.startswith("#"):
            *given_, answer = [part.strip() for part in line.split("|", 4)]
            found.append(pytest.param(*given_, answer.removeprefix("-> "), id=f"line {number}"))
    return found


def words(text: str) -> dict[str, str]:
    return {word.partition("=")[0]: word.partition("=")[2] for word in text.split()}


def me(text: str) -> OwnState:
    said = words(text)
    assignment = None
    if "in" in said:
        number, _, round_id = said["in"].partition("/")
        assignment = Assignment(life="life", round=int(number), round_id=round_id, rank=0, member_count=2)
    return OwnState(
        node_id="n",
        addr="host-n",
        rules=RULES,
        last_left_round=int(said.get("left", 0)),
        last_member_round_id=said.get("last", ""),
        assignment=assignment,
        is_joining="joining" in said,
        recorded_end=Closed(by="c", outcome=said["history"], reason="enough", at="one") if "history" in said else None,
    )


def register(text: str) -> Register | None:
    if text == "-":
        return None
    number = int(text.split()[0].removeprefix("r"))
    said = words(text)
    outcome = said.get("closed", "") or "success"
    closed = Closed(by="b", outcome=outcome, reason="all is done", at="noon") if "closed" in said else None
    return Register(
        life=said.get("life", "life"),
        revision=10 * number,
        write_id="w",
        rules=rules(said.get("rules", "2:4")),
        round=number,
        round_id=said.get("id", f"r{number}") if number else "",
        member_count=2 if number else 0,
        rank_0_address=Bootstrap(addr="h", port=1) if "boot" in said else None,
        announced_waiting_count=int(said.get("waiting", 0)),
        announced_lost_count=int(said.get("lost", 0)),
        drained={said["drained"]: Exclusion(reason="it is faulty")} if "drained" in said else {},
        asks_for_claims="asks_for_claims" in said,
        reason="as was said",
        previous_life=said.get("previous_life", ""),
        closed=closed,
    )


def page(text: str) -> PageLookup:
    said = words(text)
    if text == "unread":
        return PageLookup()
    if text.startswith("missing"):
        return PageLookup(state=PageState.MISSING, round_seen_at=-float(text.split()[1]))
    rank = int(said["rank"]) if "rank" in said else None
    return PageLookup(state=PageState.READ, rank=rank, round_seen_at=-float(said.get("waited", 0)))


def told(answer: Any) -> str:
    said = [type(answer).__name__]
    for field in msgspec.structs.fields(answer):
        value = getattr(answer, field.name)
        if isinstance(value, Assignment):
            said.append(f"in={value.round}/{value.round_id} rank={value.rank} of {value.member_count}")
        elif value is True:
            said.append(field.name)
        elif field.name == "num_nodes_waiting":
            said.append(f"waiting={value}")
        elif field.name in ("round", "round_id", "ended_life"):
            said.append(str(value))
    return f"{' '.join(said)}: {answer.why}"


@pytest.mark.parametrize(("node", "knew", "stored", "its_page", "answer"), cases())
def test_follow_returns_the_expected_answer_for_each_register_state(
    node: str, knew: str, stored: str, its_page: str, answer: str
):
    assert told(follow(me(node), register(stored), register(knew), page(its_page), now=0.0)) == answer


def test_case_table_covers_every_kind_of_answer():
    given_ = {case.values[4].split()[0].rstrip(":") for case in cases()}
    assert given_ == {kind.__name__ for kind in module.Answer.__subclasses__()}


def test_join_completes_only_in_an_intact_round_with_a_rank_and_a_store():
    """It tries all combinations: random scenes are almost never whole."""
    traits = ("boot", "closed", "lost=1", "waiting=1", "rules=1:3", "life=new")
    stored_ones = [register(" ".join(("r4", *chosen))) for chosen in product(*(("", trait) for trait in traits))]
    completed = 0

    for node, stored, known, looked in product(
        map(me, ("joining", "joining left=3", "joining left=4", "in=4/r4")),
        stored_ones,
        map(register, ("-", "r3", "r4", "r5")),
        map(page, ("unread", "missing 0", "waited=0", "rank=0", "rank=1")),
    ):
        answer = follow(node, stored, known, looked, now=0.0)
        if isinstance(answer, Completed):
            completed += 1
            assert (stored.closed, stored.announced_lost_count, stored.rules) == (None, 0, node.rules)
            assert answer.rank_0_address is stored.rank_0_address is not None
            assert stored.round > node.last_left_round
            assignment = answer.assignment
            assert (assignment.round, assignment.round_id, assignment.member_count) == (
                stored.round,
                stored.round_id,
                stored.member_count,
            )
            assert assignment.rank == looked.rank is not None

    assert completed


@given(nodes(), registers() | known_registers(), registers() | known_registers(), lookups())
@example(me("in=4/r4"), register("r4 closed"), replace(register("r4"), revision=99), PageLookup())
@example(me("in=5/r5"), register("r4 closed"), replace(register("r5"), revision=1), PageLookup())
def test_closed_register_ends_a_node_unless_it_is_new_or_knows_a_newer_register(
    node: OwnState, stored: Any, known: Any, looked: PageLookup
):
    answer = follow(node, stored, known, looked, now=0.0)
    if stored is not None and stored.closed is not None:
        assert isinstance(answer, Ended | Republish | BeginAnew)
        assert isinstance(answer, BeginAnew) == (known is None and node.is_joining)
        # A higher revision need not be newer: within a round, a closed register wins over an open one.
        knows_newer = known is not None and stored.is_older_than(known)
        assert isinstance(answer, Republish) == knows_newer


@given(nodes(), registers() | known_registers(), registers() | known_registers(), lookups())
def test_every_answer_says_why(node: OwnState, stored: Any, known: Any, looked: PageLookup):
    assert follow(node, stored, known, looked, now=0.0).why
