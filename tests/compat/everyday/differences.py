"""Compares what two users have seen, fact by fact. A fact has a path, such as ``next.workers.node0.0.RANK``."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from tests.compat.everyday.table import Sequence

ONLY_THE_TYPE = re.compile(
    r"""\.(
    at | began | since | waited | idle | short | seconds | lost_seconds  # times
    | pid | by | life | node_id | round_id | joined_ids\.\d | TORCHELASTIC_ERROR_FILE  # random names
    | TORCH_TCPSTORE_TLS_PSK  # new for each round
    | origin  # has a free port, and a checksum of arguments that name the folder of each version
    | sentence | reason  # wording, which may change
    | round_decided\.\d\.addr | node_failed\.\d\.host  # which of two nodes was the first
    )$""",
    re.VERBOSE,
)
LEFT_OUT = re.compile(
    r"""\.(
    RDZV_WORKER_\w+  # private to a launcher and its workers
    | members_lost  # one entry or two, depending on who saw the nodes go
    )$""",
    re.VERBOSE,
)
RACE_OF_TWO = re.compile(
    r"""\.(
    account\.0\.(causes | hosts | lost_seconds)
    | first\.ended\..*\.nodes | round_decided\.1\.left  # k8s forgets the members if one knows that it is the last
    | job_stopped\.\d\.addr  # the node that has left last
    )""",
    re.VERBOSE,
)
"""When two nodes fail or leave together, these depend on whether one has seen the other do so."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Difference:
    sequence: Sequence
    version: str
    fact: str
    theirs: Any
    ours: Any

    def __str__(self) -> str:
        return f"{self.fact} is {self.ours!r}; with {self.version} it is {self.theirs!r}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Allowed:
    """A difference that is no fault."""

    version: str
    sequences: str
    """Values that a sequence must have, with ``|`` between alternatives."""
    facts: str
    """A regular expression for whole paths."""
    ours: Any = None
    """Today's value; None allows any."""
    reason: str

    def applies_to(self, sequence: Sequence) -> bool:
        return all({*sequence} & {*values.split("|")} for values in self.sequences.split())

    def explains(self, found: Difference) -> bool:
        is_there = self.applies_to(found.sequence) and bool(re.fullmatch(self.facts, found.fact))
        return is_there and self.version == found.version and self.ours in (None, found.ours)


def compare(sequence: Sequence, version: str, theirs: Any, ours: Any) -> list[Difference]:
    has_race = "two_nodes" in sequence and sequence.end not in ("success", "rdzv_close")
    return [
        Difference(sequence=sequence, version=version, fact=path.lstrip("."), theirs=old, ours=new)
        for path, old, new in changes(theirs, ours)
        if not (has_race and depends_on_race(path, old, new))
    ]


def depends_on_race(path: str, old: Any, new: Any) -> bool:
    # A failure names the host that was first, or no host if both have failed at the same moment.
    if path.endswith(".named_host"):
        return all(host in ("127.0.0.1", "127.0.0.2", "") for host in (old, new))
    return bool(RACE_OF_TWO.search(path))


def changes(old: Any, new: Any, path: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Each path whose value has changed or gone. A new key is no change, and a longer list is one."""
    if path.endswith(".history.json") and old and new:
        old, new = by_event(old), by_event(new)
    if isinstance(old, dict) and isinstance(new, dict):
        # What a job that has not started lacks is not worth listing.
        for key in ["start"] if "start" in old and old["start"] != new["start"] else old:
            if LEFT_OUT.search(below := f"{path}.{key}"):
                continue
            yield from changes(old[key], new[key], below) if key in new else [(below, old[key], "missing")]
    elif isinstance(old, list) and isinstance(new, list):
        yield from changes(len(old), len(new), f"{path}.length")
        for index, pair in enumerate(zip(old, new, strict=False)):
            yield from changes(*pair, f"{path}.{index}")
    elif json_type(old) != json_type(new) or (old != new and not ONLY_THE_TYPE.search(path)):
        yield path, old, new


def json_type(value: Any) -> type:
    return float if type(value) is int else type(value)


def by_event(history: list[dict[str, Any]]) -> dict[str, Any]:
    """Several nodes write a history, so only events of one kind have a fixed order. Scripts read its last element."""
    kinds = dict.fromkeys(event["event"] for event in history)
    grouped = {kind: [event for event in history if event["event"] == kind] for kind in kinds}
    return {**grouped, "last": dict.fromkeys(history[-1], "there")}
