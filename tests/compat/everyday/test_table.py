"""The table and the comparison themselves."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations, product

import pytest

from tests.compat.everyday.differences import Allowed, changes, compare
from tests.compat.everyday.table import AXES, WITH_ALL_PAIRS, Sequence


def test_each_pair_of_values_is_played_before_a_release():
    pairs = {pair for axes in combinations(AXES.values(), 2) for pair in product(*axes)}
    pairs -= {("suspended", "at_once"), ("suspended", "c10d")}
    assert {pair for sequence in WITH_ALL_PAIRS for pair in combinations(sequence, 2)} == pairs


@pytest.mark.parametrize(
    ("old", "new", "paths"),
    [
        ({"round": 1}, {"round": 1, "new": 2}, []),
        ({"round": 1}, {"round": 2}, [".round"]),
        ({"round": 1}, {"round": True}, [".round"]),
        ({"pid": 1}, {"pid": 2}, []),
        ({"pid": 1}, {"pid": "1"}, [".pid"]),
        ({"reason": "any"}, {}, [".reason"]),
        ([{"RANK": "0"}], [{"RANK": "1"}, {}], [".length", ".0.RANK"]),
        ({"start": "runs", "status": 0}, {"start": "exits with 1"}, [".start"]),
        (
            {"history": {"json": [{"event": "run_closed", "reason": ""}]}},
            {"history": {"json": [{"event": "run_closed", "reason": ""}, {"event": "account"}]}},
            [".history.json.last.reason"],
        ),
    ],
)
def test_only_new_keys_and_values_of_chance_are_no_change(old, new, paths):
    assert [path for path, _, _ in changes(old, new)] == paths


@pytest.mark.parametrize(
    ("size", "ours", "is_fault"),
    [
        ("two_nodes", {"named_host": "127.0.0.1"}, False),
        ("two_nodes", {"named_host": None}, True),
        ("two_nodes", {}, True),
        ("one_node", {"named_host": "127.0.0.1"}, True),
    ],
)
def test_a_failure_may_name_another_host_only_if_two_nodes_race(size, ours, is_fault):
    sequence = Sequence("failure", "same_command", "at_once", size, "option", "redis")
    assert bool(compare(sequence, "5723c51b", {"named_host": ""}, ours)) == is_fault


@pytest.mark.parametrize("other", [{"version": "57c7267"}, {"sequences": "ctrl_c k8s"}, {"facts": "RA"}, {"ours": "2"}])
def test_an_entry_allows_only_what_it_names(other):
    sequence = Sequence("ctrl_c", "same_command", "at_once", "one_node", "option", "redis")
    (found,) = compare(sequence, "torch", {"RANK": "0"}, {"RANK": "1"})
    allowed = Allowed(version="torch", sequences="ctrl_c|sigterm redis", facts="RANK", ours="1", reason="")
    assert allowed.explains(found)
    assert not replace(allowed, **other).explains(found)
