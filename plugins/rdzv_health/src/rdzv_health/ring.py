"""Who measures with whom, and which member is bad. Link ``i`` connects rank ``i`` with the next one in a ring."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

NOISE = 0.002
"""Seconds by which a latency may always exceed the typical one."""
_FEWEST_FOR_MEDIAN = 5
"""A bad member spoils two links. The median is that of a good link only if there are at least three others."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Link:
    """What one pair has measured."""

    latency: float = 0.0
    """Seconds."""
    bandwidth: float = 0.0
    """Bytes per second."""
    error: str = ""
    is_local: bool = False
    """Both members are on one host, so it is faster than any network."""

    def __str__(self) -> str:
        return self.error or f"{1000 * self.latency:.2f} ms and {self.bandwidth / 1e6:,.0f} MB/s"


def turns(world: int) -> list[range]:
    """The links that are measured at the same time. An odd ring needs a third turn, for its last link."""
    if world % 2:
        return [range(0, world - 1, 2), range(1, world, 2), range(world - 1, world)]
    return [range(0, world, 2), range(1, world, 2)]


def typical_link(links: Sequence[Link]) -> Link:
    """Return what a good link measures: the median of the links that work, or in a small ring their best values."""
    working = [link for link in links if not link.error]
    if not working:  # then a failure is typical, and the first link serves as the example
        return links[0]

    # A link within one host is faster than any network, so it is no standard for the others.
    between_hosts = [link for link in working if not link.is_local]
    sample = between_hosts or working  # all members may be on one host
    latencies = [link.latency for link in sample]
    bandwidths = [link.bandwidth for link in sample]

    if len(links) < _FEWEST_FOR_MEDIAN:
        return Link(latency=min(latencies), bandwidth=max(bandwidths))
    return Link(latency=median(latencies), bandwidth=median(bandwidths))


def bad_ranks(links: Sequence[Link], factor: float) -> list[int]:
    """Return the members whose two links are both bad, while one of their neighbours has a good link."""
    world = len(links)
    typical = typical_link(links)
    is_link_good = [_is_good(link, typical, factor) for link in links]
    # A member's links are `rank - 1` and `rank`. For rank 0, the index -1 closes the ring.
    has_good_link = [is_link_good[rank - 1] or is_link_good[rank] for rank in range(world)]

    bad = []
    for rank in range(world):
        # A neighbour with a good link has a working network. Only that proves that the fault is this member's.
        has_good_neighbour = has_good_link[rank - 1] or has_good_link[(rank + 1) % world]
        if has_good_neighbour and not has_good_link[rank]:
            bad.append(rank)
    return bad


def _is_good(link: Link, typical: Link, factor: float) -> bool:
    """Whether a link works, and is at most ``factor`` times slower than the typical one."""
    if link.error:
        return False
    return link.latency <= factor * typical.latency + NOISE and factor * link.bandwidth >= typical.bandwidth
