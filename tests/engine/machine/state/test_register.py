"""The register's own words, and the pages of a round."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rdzv_engine.machine.state.register import PAGE_SIZE, Page, Register, page_count, page_index, paginate
from rdzv_engine.machine.state.rules import PLACEMENTS, RESTARTS, Policy, Rules

RULES = Rules(min_nodes=2, max_nodes=4, keep_alive_interval=5.0, ttl=15.0)


def node_ids(member_count: int) -> list[str]:
    return [f"{i * 2654435761 % 2**48:012x}" for i in range(member_count)]


def members(seats: list[str]) -> Page:
    return Page(round_id="r1", rank_by_id={node_id: rank for rank, node_id in enumerate(seats)})


@given(st.integers(1, 5000))
def test_each_member_finds_its_rank_on_the_one_page_that_it_reads(member_count: int):
    seats = node_ids(member_count)
    pages = paginate(members(seats))
    assert len(pages) == page_count(member_count)
    for rank in {0, member_count // 2, member_count - 1}:
        page = pages[page_index(seats[rank], page_count(member_count))]
        assert page.rank_by_id[seats[rank]] == rank
        assert page.round_id == "r1"


@given(st.lists(st.text(min_size=1, max_size=20), min_size=1, max_size=200, unique=True))
def test_pages_hold_every_member_once_whatever_its_id(seats: list[str]):
    pages = paginate(members(seats))
    gathered = [(rank, node_id) for page in pages for node_id, rank in page.rank_by_id.items()]
    assert sorted(gathered) == list(enumerate(seats))
    for number, page in enumerate(pages):
        assert all(page_index(node_id, len(pages)) == number for node_id in page.rank_by_id)


@pytest.mark.parametrize(
    ("member_count", "pages"),
    [(0, 1), (1, 1), (PAGE_SIZE, 1), (PAGE_SIZE + 1, 2), (2 * PAGE_SIZE, 2), (2 * PAGE_SIZE + 1, 3)],
)
def test_page_count_follows_from_the_member_count(member_count: int, pages: int):
    assert page_count(member_count) == pages


def test_pages_stay_below_three_times_the_page_size():
    sizes = [len(page.rank_by_id) for page in paginate(members(node_ids(10_000)))]
    assert max(sizes) < 3 * PAGE_SIZE


@pytest.mark.parametrize(("waiting", "lost", "told"), [(0, 0, False), (1, 0, True), (0, 1, True), (2, 3, True)])
def test_must_restart_is_true_if_nodes_are_waiting_or_lost(waiting: int, lost: int, told: bool):
    register = Register(
        life="l", revision=1, write_id="w", rules=RULES, announced_waiting_count=waiting, announced_lost_count=lost
    )
    assert register.must_restart is told


@pytest.mark.parametrize(
    ("wrong", "sentence"),
    [
        ({"min_nodes": 0}, "The minimum number of nodes (0) must be greater than zero."),
        (
            {"max_nodes": 1},
            "The maximum number of nodes (1) must be greater than or equal to the minimum number of nodes (2).",
        ),
        ({"keep_alive_interval": 0.0}, "The keep-alive interval (0.0 s) must be positive."),
        ({"ttl": 14.9}, "The TTL (14.9 s) must be at least three keep-alive intervals (15.0 s)."),
    ],
)
def test_invalid_rules_are_rejected_with_the_offending_value(wrong: dict, sentence: str):
    with pytest.raises(ValueError, match=r".") as refused:
        Rules(**{"min_nodes": 2, "max_nodes": 4, "keep_alive_interval": 5.0, "ttl": 15.0, **wrong})
    assert str(refused.value) == sentence


@pytest.mark.parametrize("interval", [0.1, 0.2, 0.3, 1 / 3, 5.0])
def test_ttl_of_three_intervals_is_accepted_despite_float_rounding(interval: float):
    assert Rules(min_nodes=1, max_nodes=1, keep_alive_interval=interval, ttl=3 * interval)


def test_rules_are_shown_in_one_line():
    assert str(RULES) == "nodes 2:4, keep-alive every 5 s, dead after 15 s"


@pytest.mark.parametrize(
    ("wrong", "sentence"),
    [
        (
            {"restart_on_node_loss": "sometimes"},
            f"restart_on_node_loss is 'sometimes'; expected one of {', '.join(RESTARTS)}.",
        ),
        ({"placement": "random"}, f"placement is 'random'; expected one of {', '.join(PLACEMENTS)}."),
    ],
)
def test_unknown_policy_value_is_rejected(wrong: dict, sentence: str):
    with pytest.raises(ValueError, match=r".") as refused:
        Policy(**wrong)
    assert str(refused.value) == sentence
