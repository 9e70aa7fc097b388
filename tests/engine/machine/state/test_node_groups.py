"""Where each live node stands."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given

from rdzv_engine.machine.state.view import NodeGroups, View, group_nodes
from tests.engine.machine.draw import views
from tests.engine.machine.script import Scene, record

TABLE = Path(__file__).parents[1] / "tables" / "stand.txt"
PLACES = {
    "in_round": "inside",
    "back_at_barrier": "returned",
    "newcomers": "newcomer",
    "overstayers": "overstayer",
    "done_without_rejoin": "retired",
}


def cases() -> list:
    found = []
    for number, line in enumerate(TABLE.read_text().splitlines(), start=1):
        if line.count("|") == 2 and not line.startswith("#"):
            where, said, answer = [part.strip() for part in line.split("|")]
            found.append(pytest.param(where, said, answer.removeprefix("-> "), id=f"line {number}: {where}; {said}"))
    return found


def places(groups: NodeGroups, node_id: str) -> list[str]:
    found = [word for name, word in PLACES.items() if any(r.node_id == node_id for r in getattr(groups, name))]
    return found or ["ignored"]


@pytest.mark.parametrize(("where", "said", "place"), cases())
def test_group_nodes_puts_a_node_in_the_expected_group(where: str, said: str, place: str):
    scene, words = Scene(), where.split()
    match words[0]:
        case "empty":
            scene.play("round 0:")
        case "r4":
            scene.play("round 4: a, b, c" + (" waiting=1" if "disturbed" in words else ""))
    if "unreadable" in words:
        scene.play("unreadable")

    node = record(said, scene.rules)
    view = replace(scene.view(), records=(node,))

    assert places(group_nodes(view, overstayed="late" in words), node.node_id) == [place]


@given(views())
def test_node_groups_are_disjoint_and_keep_the_arrival_order(view: View):
    for overstayed in (False, True):
        groups = group_nodes(view, overstayed=overstayed)
        turn = {r.node_id: i for i, r in enumerate(view.records)}
        seen: list[str] = []
        for name in PLACES:
            ids = [r.node_id for r in getattr(groups, name)]
            assert ids == sorted(ids, key=turn.__getitem__)
            seen += ids
        assert len(seen) == len(set(seen))
        assert set(seen) <= set(turn)


@given(views())
def test_leader_counts_unproven_losses_only_after_unbroken_store_contact(view: View):
    groups = group_nodes(view, overstayed=False)
    assert 0 <= groups.lost_count <= groups.absent_count
    if view.is_leader_informed:
        assert groups.are_all_absent_lost
        return
    live = {r.node_id for r in view.records}
    proven = {n for n in view.rank_by_member or {} if n not in live and n in view.withdrawn_ids}
    said = view.register.announced_lost_count if view.register is not None else 0
    assert groups.lost_count <= max(len(proven), said)
    assert groups.lost_count >= len(proven)


def test_missing_count_is_not_negative_if_too_many_nodes_claim_a_round():
    """The list is lost and two nodes claim a round of one: somebody is wrong, and nobody is missing."""
    scene = Scene()
    for line in ("round 4: a asks_for_claims", "unreadable", "live: a claim=4/r4, b claim=4/r4"):
        scene.play(line)
    groups = group_nodes(scene.view(), overstayed=False)
    assert (groups.absent_count, groups.lost_count) == (0, 0)
