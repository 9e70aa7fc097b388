"""Judges what handlers have returned, by the promises of docs/guarantees.md. It reads no store, log or event.

All times are those of ``time.monotonic()``, which the processes of one machine share.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import combinations, pairwise, product

from tests.jobs.launcher import TTL

RECOVERY = 2 * TTL
"""Seconds after a fault in which a node may still be in an old round. It must reconnect, and stop its workers."""


@dataclass(frozen=True, kw_only=True)
class Result:
    """What one call of ``next_rendezvous()`` has returned, and how long the node's workers ran with it."""

    node: str
    place: int
    address: str
    round: int
    master_addr: str
    master_port: int
    rank: int
    size: int
    began: float
    ended: float


@dataclass(kw_only=True)
class Disturbance:
    """What the checker knows of a fault."""

    name: str
    began: float
    ended: float = math.inf
    places: Collection[int] = ()
    """The live nodes that it may keep from the current state of the run."""
    loses_data: bool = False

    def touches(self, began: float, ended: float) -> bool:
        return self.began <= ended and began <= self.ended + RECOVERY


@dataclass(frozen=True, kw_only=True)
class Observations:
    """All that is known of one run. The results of each node are in order."""

    results: list[Result]
    disturbances: list[Disturbance]
    min_nodes: int
    max_nodes: int
    all_nodes: int

    @cached_property
    def rounds(self) -> list[list[Result]]:
        """The results whose workers would connect to each other."""
        rounds = defaultdict(list)
        for result in self.results:
            rounds[result.round, result.master_addr, result.master_port].append(result)
        return list(rounds.values())

    def is_disturbed(self, places: set[int], began: float, ended: float) -> bool:
        """Whether, at each moment of this time, one of these nodes has a fault or recovers from one."""
        covered_until = began
        for fault in sorted(self.disturbances, key=lambda fault: fault.began):
            if places.isdisjoint(fault.places) or not fault.touches(covered_until, covered_until):
                continue
            covered_until = fault.ended + RECOVERY
            if covered_until >= ended:
                return True
        return False

    def complete_rounds_at_once(self) -> Iterator[tuple[Result, Result]]:
        """Yield a result of each, for two rounds that have had all their members at the same moment."""
        complete = [members for members in self.rounds if len(members) == members[0].size]
        for first, second in combinations(complete, 2):
            if common_time(*first, *second):
                yield first[0], second[0]


def common_time(*results: Result) -> tuple[float, float] | None:
    began = max(result.began for result in results)
    ended = min(result.ended for result in results)
    return (began, ended) if began < ended else None


def ranks(seen: Observations) -> Iterator[str]:
    """Each rank of a round is given once, and is below its size."""
    for members in seen.rounds:
        for first, second in combinations(members, 2):
            if first.rank == second.rank:
                yield f"{first} and {second} have one rank"

    for result in seen.results:
        if not 0 <= result.rank < result.size:
            yield f"{result} has a rank outside its round"


def agreement(seen: Observations) -> Iterator[str]:
    """The nodes of a round agree on its size and on its rank 0."""
    for members in seen.rounds:
        if len({result.size for result in members}) > 1:
            yield f"{members} differ in their size"

    for result in seen.results:
        if result.rank == 0 and result.address != result.master_addr:
            yield f"{result} is not the master of its round"


def numbers(seen: Observations) -> Iterator[str]:
    """Two rounds have the same number only if the store may have lost data between them."""
    for first, second in combinations(seen.rounds, 2):
        if first[0].round != second[0].round:
            continue

        starts = [result.began for result in first + second]
        if not any(fault.loses_data and fault.touches(min(starts), max(starts)) for fault in seen.disturbances):
            yield f"{first[0]} and {second[0]} have one number"


def size(seen: Observations) -> Iterator[str]:
    """A round has a size that the job allows."""
    for result in seen.results:
        if not seen.min_nodes <= result.size <= seen.max_nodes:
            yield f"{result} is outside {seen.min_nodes}:{seen.max_nodes}"


def order(seen: Observations) -> Iterator[str]:
    """The round numbers of a node grow."""
    for earlier, later in pairwise(sorted(seen.results, key=lambda result: result.node)):
        if earlier.node == later.node and later.round <= earlier.round:
            yield f"{later} follows {earlier}"


def overlap(seen: Observations) -> Iterator[str]:
    """Two nodes work in different rounds only while one of them is disturbed."""
    for first, second in combinations(seen.rounds, 2):
        for ours, theirs in product(first, second):
            shared = common_time(ours, theirs)
            if shared and not seen.is_disturbed({ours.place, theirs.place}, *shared):
                yield f"{ours} works beside {theirs}"


def split(seen: Observations) -> Iterator[str]:
    """With a minimum above half of all nodes, no fault leads to two complete rounds at once."""
    if seen.min_nodes > seen.all_nodes / 2:
        for first, second in seen.complete_rounds_at_once():
            yield f"the rounds of {first} and {second} are both complete"


RULES = (ranks, agreement, numbers, size, order, overlap, split)


def violations(seen: Observations) -> dict[str, str]:
    """Return the first violation of each rule that is broken."""
    found = {rule.__name__: next(rule(seen), None) for rule in RULES}
    return {name: text for name, text in found.items() if text}
