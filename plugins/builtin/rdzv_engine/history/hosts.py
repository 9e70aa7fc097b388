"""The hosts of the nodes that a history names by id."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from rdzv_core.errors import visible
from rdzv_core.events import Event, MembersLost, NoticeGiven, RoundDecided


def hosts_of(events: Iterable[Event]) -> dict[str, str]:
    """The host of each node that a history knows, by node id."""
    hosts: dict[str, str] = {}
    for event in events:
        if not hosts.get(event.node_id):
            hosts[event.node_id] = str(getattr(event, "addr", ""))  # only some events have their writer's address
        if isinstance(event, RoundDecided):
            hosts.update(zip(event.joined_ids, event.joined, strict=False))  # old stored entries lack the ids
    return {node_id: visible(host) for node_id, host in hosts.items() if host}


def with_known_hosts(events: Sequence[Event]) -> list[Event]:
    """Return the events with a host in place of each node id that stands for one, if any of them knows that host.

    A leader writes the id of a member that has gone if it does not know its host.
    """
    hosts = hosts_of(events)
    return [_with_hosts(event, hosts) for event in events]


def _with_hosts(event: Event, hosts: Mapping[str, str]) -> Event:
    if isinstance(event, MembersLost | NoticeGiven):
        return replace(event, hosts=tuple(hosts.get(name, name) for name in event.hosts))
    if isinstance(event, RoundDecided) and event.left:
        return replace(event, left=tuple(hosts.get(name, name) for name in event.left))
    return event
