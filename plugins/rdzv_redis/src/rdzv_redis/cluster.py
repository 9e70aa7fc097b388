"""Finds the primary of a key in a Redis Cluster. The ids of its nodes tell this cluster from others.

An address may pass to a server of another cluster. The endpoint names the seed nodes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from random import SystemRandom
from typing import Any

from redis.crc import key_slot

from rdzv_core.endpoint import Address

from .answers import address_in, data_in, fields_in
from .login import Dialler
from .refusals import Obstacle, Refusal, Then
from .stream import Stream
from .target import Target
from .witnesses import Shard, Witness, ask_all, no_agreement

__all__ = ["Cluster"]

# The head start of the first node that is asked, before the second is asked too. The exact values are only margins.
_HEAD_START_SHARE = 1 / 8  # of read_timeout
_LONGEST_HEAD_START = 1  # seconds


@dataclass(slots=True)
class _View:
    shards: dict[range, Shard] = field(default_factory=dict)  # by their slots
    ids: dict[Address, bytes] = field(default_factory=dict)  # of all nodes

    def __str__(self) -> str:
        addresses = sorted(map(str, self.ids))
        return f"its cluster has {', '.join(addresses[:3])}"

    def is_same_cluster(self, other: object) -> bool:
        """Whether ``other`` is a view, and has a node in common with this one."""
        return isinstance(other, _View) and not set(self.ids.values()).isdisjoint(other.ids.values())

    def lists(self, node: Witness) -> bool:
        """Whether the node is part of this cluster, by its name or by an IP address."""
        hosts = (node.address.host, *node.ips)
        return any(Address(host=host, port=node.address.port) in self.ids for host in hosts)

    def primary_of(self, slot: int | None) -> Address | None:
        """Return the primary that has this slot; for None, any primary."""
        for slots, shard in self.shards.items():
            if slot is None or slot in slots:
                return shard.primary
        return None


class Cluster:
    """What one client knows of its cluster."""

    def __init__(self, dialler: Dialler) -> None:
        self._dialler = dialler
        self._known = _View()  # the last view that was trusted; empty at first

    def shards(self, target: Target, deadline: float) -> list[Shard]:
        """Return each primary with its replicas."""
        view = self._find_view(target, deadline)
        by_primary = {shard.primary: shard for shard in view.shards.values()}  # one may have several ranges of slots
        return list(by_primary.values())

    def open(self, target: Target, key: str, deadline: float) -> Stream:
        """Connect to the primary that has ``key``; without a key, to any."""
        view = self._find_view(target, deadline)
        slot = key_slot(key.encode())
        primary = view.primary_of(slot if key else None)
        if primary is None:
            raise Obstacle(f"no node of the cluster has slot {slot}. Run 'redis-cli --cluster check'.", Then.RECONNECT)

        # The view may be old, and a server of another cluster may have the address now. So ask the server for its own
        # view, and compare the two.
        with ExitStack() as close_on_failure:
            stream = self._dialler.open_primary(target, primary, deadline)
            close_on_failure.enter_context(closing(stream))
            # These errors mean that the server refuses the question, or that its reply is not a view.
            with suppress(Refusal, TypeError, ValueError, LookupError):
                view_of_server = self._ask_for_view(target, stream, primary, deadline)
                if view.is_same_cluster(view_of_server):
                    close_on_failure.pop_all()  # keeps the stream open
                    return stream

        # The server has given no view, or the view of another cluster. The stream is closed by now.
        raise Obstacle(f"the server at {primary} does not belong to this cluster now.", Then.RECONNECT)

    def _find_view(self, target: Target, deadline: float) -> _View:
        """Find out which servers form the cluster, and which slots each has. Raise if no answer can be trusted.

        The nodes of the endpoint and of the known cluster are asked one after the other, until the answers suffice.
        """
        seeds = target.endpoint.addresses
        nodes = list({*seeds, *self._known.ids})
        SystemRandom().shuffle(nodes)  # so that not all clients ask the same one

        # These connections only ask one question. RESP2 is enough for that, and its login needs no HELLO.
        witness_login = replace(target, mode="witness", protocol=2)
        # One answer is usually enough, so give each node a head start.
        head_start = min(target.read_timeout * _HEAD_START_SHARE, _LONGEST_HEAD_START)
        answers = ask_all(
            self._dialler,
            witness_login,
            nodes,
            partial(self._ask_for_view, target),
            deadline=deadline,
            is_enough=partial(self._choose_view, seeds),
            pause=head_start,
        )
        view = self._choose_view(seeds, answers, is_final=True)
        if view is None:
            raise no_agreement(answers, "the nodes do not agree on one cluster")

        self._known = view
        return view

    def _choose_view(
        self, seeds: Sequence[Address], answers: Mapping[Witness, _View | Exception], *, is_final: bool = False
    ) -> _View | None:
        """Return the view to trust, if there is one yet. ``is_final``: no more answers will come."""
        # The answer of a single node is enough if it is in the cluster that this client already knows.
        for answer in answers.values():
            if isinstance(answer, _View) and self._known.is_same_cluster(answer):
                return answer

        # Do not move to another cluster while a node of the known one may still answer.
        knows_cluster = bool(self._known.ids)  # the known view is empty until one has been trusted
        if knows_cluster and not is_final:
            return None

        # Take the cluster that more than half of the seeds are in. A seed is in a cluster if its own view says so, or
        # if that cluster lists it: the seed may be down.
        seed_answers = {node: answer for node, answer in answers.items() if node.address in seeds}
        views = [answer for answer in seed_answers.values() if isinstance(answer, _View)]
        for view in views:
            members = [
                node for node, answer in seed_answers.items() if view.is_same_cluster(answer) or view.lists(node)
            ]
            if len(members) > len(seed_answers) / 2:
                return view

        # A client that has no cluster yet needs no majority, if all that have answered agree.
        needs_no_majority = is_final and not knows_cluster
        if needs_no_majority and views:
            first = views[0]
            if all(first.is_same_cluster(view) for view in views):
                return first
        return None

    def _ask_for_view(self, target: Target, stream: Stream, asked: Address, deadline: float) -> _View:
        view = _View()
        for first_slot, last_slot, *nodes in stream.ask(deadline, "CLUSTER", "SLOTS"):
            # The primary comes first, and then its replicas.
            addresses = [self._add_node(view, node, target, asked) for node in nodes if _has_address(node)]
            if _has_address(nodes[0]):  # otherwise these slots have no primary that a client could reach
                shard = Shard(primary=addresses[0], replicas=tuple(addresses[1:]))
                view.shards[range(first_slot, last_slot + 1)] = shard

        if not view.ids:
            raise Obstacle(f"the node {asked} knows no slots. Run 'redis-cli --cluster check'.", Then.RECONNECT)
        return view

    def _add_node(self, view: _View, node: Any, target: Target, asked: Address) -> Address:
        """Add a node of the reply to CLUSTER SLOTS to the view, and return its address."""
        host, port, node_id, *metadata = node
        if not host:  # in this reply, an empty host stands for the host that was asked
            host = asked.host.encode()
        announced = address_in(host, port)
        address = target.remap(announced)  # a user's redis-py client may translate addresses, as behind a NAT
        view.ids[address] = data_in(node_id)

        # The node's certificate may have this name instead of its IP address. The dialler tries it when it connects.
        details = fields_in(metadata[0]) if metadata else {}
        hostname = details.get(b"hostname")
        if hostname:
            self._dialler.names[address] = address_in(hostname, port).host
        return address


def _has_address(node: Any) -> bool:
    """A cluster gives port 0 for a node whose address it has lost."""
    port = node[1]
    return bool(port)
