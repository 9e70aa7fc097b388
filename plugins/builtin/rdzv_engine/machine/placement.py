"""Which nodes are the members of a round, and their order, which gives them their ranks.

``natural`` orders by address, then process id and local id, and compares digits as numbers: node8 comes before node66.
``sorted`` compares addresses as text. With ``stable``, members of the last round keep their ranks and new nodes fill
the gaps. ``hint`` orders by the rank that each node asks for. With ``domain``, each domain has consecutive ranks, and
keeps them if it can. Every leader gets the same order for the same members.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from functools import lru_cache

from rdzv_engine.machine.record import Record

_DIGITS = re.compile(r"([0-9]+)")


def choose(candidates: Sequence[Record], most: int, segment: int) -> Sequence[Record]:
    """Take the first candidates, at most ``most``. With a ``segment``, take so many of a domain or none (rule 5)."""
    if not segment:
        return candidates[:most]
    whole = [nodes[:segment] for nodes in _domains(candidates).values() if len(nodes) >= segment]
    return [record for nodes in whole[: most // segment] for record in nodes]


def incomplete_domains(candidates: Sequence[Record], segment: int) -> list[str]:
    """Name the domains that have too few nodes for a round."""
    domains = _domains(candidates).items()
    return [f"'{name}' has {len(nodes)} of {segment}" for name, nodes in domains if len(nodes) < segment]


def place(policy: str, members: Sequence[Record], previous: Mapping[str, int]) -> tuple[str, ...]:
    """Order ``members`` into ranks 0..n-1.

    Args:
        policy: One of :data:`rdzv_core.options.handler.PLACEMENTS`.
        members: The members of the new round.
        previous: The ranks of the last round, by node id.

    Returns:
        The ids of the members; the index is the rank.
    """
    if policy == "natural":
        return _ids(sorted(members, key=_natural))
    if policy == "stable":
        return _stable(members, previous)
    if policy == "domain":
        return _by_domain(members, previous)
    if policy == "hint":
        return _ids(sorted(members, key=_hinted))
    return _ids(sorted(members, key=_plain))


def shared_hints(members: Sequence[Record]) -> dict[int, tuple[str, ...]]:
    """Return the ranks that several members ask for, each with the ids of these members. In rank order."""
    wishes: dict[int, list[str]] = {}
    for record in sorted(members, key=_hinted):
        if record.rank_hint is not None:
            wishes.setdefault(record.rank_hint, []).append(record.node_id)
    return {hint: tuple(ids) for hint, ids in wishes.items() if len(ids) > 1}


def _ids(members: Sequence[Record]) -> tuple[str, ...]:
    return tuple(m.node_id for m in members)


def _plain(record: Record) -> tuple[str, int, int, str]:
    return record.addr, record.pid, record.local_id, record.node_id


def _natural(record: Record) -> tuple[tuple[str | int, ...], int, int, str]:
    return _words_and_numbers(record.addr), record.pid, record.local_id, record.node_id


@lru_cache(maxsize=2**15)  # the next round has almost the same hosts
def _words_and_numbers(addr: str) -> tuple[str | int, ...]:
    parts: list[str | int] = [*_DIGITS.split(addr)]
    parts[1::2] = map(int, parts[1::2])
    return tuple(parts)


def _hinted(record: Record) -> tuple[bool, int, tuple[str, int, int, str]]:
    hint = record.rank_hint
    return hint is None, 0 if hint is None else hint, _plain(record)


def _stable(members: Sequence[Record], previous: Mapping[str, int]) -> tuple[str, ...]:
    return _keep_places(_ids(sorted(members, key=_plain)), previous)


def _by_domain(members: Sequence[Record], previous: Mapping[str, int]) -> tuple[str, ...]:
    domains = {name: _ids(nodes) for name, nodes in _domains(sorted(members, key=_natural)).items()}
    lowest = {
        name: min(ranks) for name, ids in domains.items() if (ranks := [previous[n] for n in ids if n in previous])
    }
    if len({len(ids) for ids in domains.values()}) == 1:  # a new domain can take the ranks of a lost one
        order = _keep_places([*domains], {name: rank // len(domains[name]) for name, rank in lowest.items()})
    else:
        order = tuple(sorted(domains, key=lambda name: lowest.get(name, math.inf)))
    member_ids: list[str] = []
    for name in order:
        member_ids += _keep_places(
            domains[name], {n: previous[n] - len(member_ids) for n in domains[name] if n in previous}
        )
    return tuple(member_ids)


def _domains(nodes: Sequence[Record]) -> dict[str, list[Record]]:
    domains: dict[str, list[Record]] = {}
    for record in nodes:
        domains.setdefault(record.domain, []).append(record)
    return domains


def _keep_places(names: Sequence[str], before: Mapping[str, int]) -> tuple[str, ...]:
    """Put each name at its index of before, if that exists and is free. The others fill the gaps."""
    kept: dict[int, str] = {}
    others = []
    for name in sorted(names, key=lambda name: before.get(name, math.inf)):
        index = before.get(name, -1)
        if 0 <= index < len(names) and index not in kept:
            kept[index] = name
        else:
            others.append(name)
    rest = iter(others)
    return tuple(kept[index] if index in kept else next(rest) for index in range(len(names)))
