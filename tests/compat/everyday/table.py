"""The everyday sequences: a job ends in some way, and the next one comes with the same run id."""

from __future__ import annotations

import os
from collections import Counter
from itertools import combinations, product
from typing import NamedTuple

from tests.compat.releases import LATEST

TORCH, WORKING_TREE = "torch", "today"
LAST = os.environ.get("COMPARE_LAST", LATEST)
TODAY = os.environ.get("COMPARE_TODAY", WORKING_TREE)

AXES = {
    "end": ("success", "failure", "ctrl_c", "sigterm", "sigkill", "rdzv_close", "suspended"),
    "then": ("same_command", "other_arguments", "other_program", "other_size"),
    "when": ("at_once", "after_ttl"),
    "size": ("one_node", "two_nodes"),
    "way": ("option", "override"),
    "backend": ("folder", "redis", "etcd_v3", "etcd_v2", "c10d", "k8s"),
    "key": ("no_key", "same_key", "other_key"),
}


class Sequence(NamedTuple):
    """One value of each axis. No two axes share a value, so ``"sigkill" in sequence`` is unambiguous."""

    end: str
    """A job that is ``suspended`` wakes when the next one runs. Under the variable, each has its own master."""
    then: str
    when: str
    size: str
    """Of the first job. ``other_size`` gives the next job the other one."""
    way: str
    """``--rdzv-backend``, or ``RDZV_OVERRIDE`` in front of a command with ``--master-addr``."""
    backend: str
    key: str = "no_key"

    def __str__(self) -> str:
        return "-".join(self)

    @property
    def is_possible(self) -> bool:
        """Under the variable, one node has a private store, which no command finds."""
        if self.end == "suspended":  # beyond a TTL, and beside a store that both jobs can use
            has_private_store = self.way == "override" and {"one_node", "other_size"} & {*self}
            return self.when == "after_ttl" and self.backend != "c10d" and not has_private_store
        return not {"rdzv_close", "one_node", "override"} <= {*self}

    def on_torch(self) -> Sequence | None:
        """What a user of plain torch does instead. Its store ends with the job, so a pause changes nothing."""
        is_ours = self.end in ("rdzv_close", "suspended")
        return None if is_ours else self._replace(backend="c10d", when="at_once", key="no_key")


def cover_all_pairs(candidates: list[Sequence], begin_with: list[Sequence]) -> list[Sequence]:
    """Add the sequence with most new pairs of values, until no pair is missing. Rarely used values break a tie."""
    chosen, pairs = [*begin_with], {each: {*combinations(each, 2)} for each in candidates}
    missing = set().union(*pairs.values()).difference(*(pairs[each] for each in chosen))
    while missing:
        uses = Counter(value for each in chosen for value in each)
        chosen.append(max(candidates, key=lambda each: (len(pairs[each] & missing), -sum(uses[v] for v in each))))
        missing -= pairs[chosen[-1]]
    return chosen


HAND_PICKED = [
    Sequence("sigkill", "other_arguments", "at_once", "two_nodes", "override", "redis"),
    Sequence("ctrl_c", "other_arguments", "at_once", "two_nodes", "option", "folder"),
    Sequence("sigterm", "same_command", "after_ttl", "two_nodes", "override", "etcd_v2"),
    Sequence("suspended", "same_command", "after_ttl", "one_node", "option", "folder", "other_key"),
    Sequence("suspended", "other_arguments", "after_ttl", "two_nodes", "override", "redis"),
    Sequence("sigkill", "same_command", "at_once", "two_nodes", "override", "etcd_v3", "other_key"),
    Sequence("ctrl_c", "same_command", "at_once", "one_node", "option", "redis"),
    Sequence("sigterm", "same_command", "at_once", "one_node", "option", "redis"),  # a requeue
    Sequence("failure", "other_arguments", "after_ttl", "two_nodes", "override", "folder"),
]
ALL = [each for each in map(Sequence._make, product(*AXES.values())) if each.is_possible]
WITH_ALL_PAIRS = cover_all_pairs(ALL, begin_with=HAND_PICKED)
"""`make test-release` plays these."""
