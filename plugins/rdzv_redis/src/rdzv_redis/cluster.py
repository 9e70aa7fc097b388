"""Finds the primary of a key in a Redis Cluster. The ids of its nodes tell this cluster from a stranger's."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from random import SystemRandom

from redis.crc import key_slot

from rdzv_core.endpoint import Address

from .answers import address_in, data_in, fields_in
from .connection import Target
from .login import Dialler
from .refusals import Obstacle, Refusal, Then
from .stream import Stream
from .witnesses import Shard, Witness, ask_all, no_agreement

__all__ = ["Cluster"]


@dataclass(slots=True)
class _View:
    shards: dict[range, Shard] = field(default_factory=dict)
    ids: dict[Address, bytes] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"its cluster has {', '.join(sorted(map(str, self.ids))[:3])}"

    def is_like(self, other: object) -> bool:
        return isinstance(other, _View) and not set(self.ids.values()).isdisjoint(other.ids.values())

    def lists(self, node: Witness) -> bool:
        return any(Address(host=host, port=node.address.port) in self.ids for host in (node.address.host, *node.ips))


class Cluster:
    """What one client knows of its cluster."""

    def __init__(self, dialler: Dialler) -> None:
        self._dialler = dialler
        self._known = _View()

    def shards(self, target: Target, deadline: float) -> list[Shard]:
        """Return each primary with its replicas."""
        return [*{shard.primary: shard for shard in self._find(target, deadline).shards.values()}.values()]

    def open(self, target: Target, key: str, deadline: float) -> Stream:
        """Connect to the primary that has ``key``; without a key, to any."""
        view, slot = self._find(target, deadline), key_slot(key.encode())
        primary = next((shard.primary for slots, shard in view.shards.items() if slot in slots or not key), None)
        if primary is None:
            raise Obstacle(f"no node of the cluster has slot {slot}. Run 'redis-cli --cluster check'.", Then.RECONNECT)
        with ExitStack() as unless_ours:
            stream = unless_ours.enter_context(closing(self._dialler.open_primary(target, primary, deadline)))
            with suppress(Refusal, TypeError, ValueError, LookupError):
                if view.is_like(self._view(target, stream, primary, deadline)):
                    unless_ours.pop_all()
                    return stream
        raise Obstacle(f"the server at {primary} does not belong to this cluster now.", Then.RECONNECT)

    def _find(self, target: Target, deadline: float) -> _View:
        """Believe a node of the known cluster. If none answers, take the cluster that most of the endpoint is in."""
        seeds = target.endpoint.addresses

        def choose(answers: Mapping[Witness, _View | Exception], *, is_final: bool = False) -> _View | None:
            views = [one for one in answers.values() if isinstance(one, _View)]
            if (same := next(filter(self._known.is_like, views), None)) or (self._known.ids and not is_final):
                return same
            voters = {one: said for one, said in answers.items() if one.address in seeds}
            heard = [said for said in voters.values() if isinstance(said, _View)]
            for view in heard:
                if 2 * sum(view.is_like(said) or view.lists(one) for one, said in voters.items()) > len(voters):
                    return view
            is_one = heard and not self._known.ids and all(map(heard[0].is_like, heard))
            return heard[0] if is_final and is_one else None

        nodes = [*{*seeds, *self._known.ids}]
        SystemRandom().shuffle(nodes)  # so that not all clients ask the same one
        asked = self._dialler, replace(target, mode="witness", protocol=2), nodes, partial(self._view, target)
        answers = ask_all(*asked, deadline=deadline, is_enough=choose, pause=min(target.read_timeout / 8, 1))
        if (view := choose(answers, is_final=True)) is None:
            raise no_agreement(answers, "the nodes do not agree on one cluster")
        self._known = view
        return view

    def _view(self, target: Target, stream: Stream, asked: Address, deadline: float) -> _View:
        view = _View()
        for first, last, *nodes in stream.ask(deadline, "CLUSTER", "SLOTS"):
            addresses = []
            for host, port, node_id, *more in (node for node in nodes if node[1]):  # port 0: the address is lost
                addresses.append(target.remap(address_in(host or asked.host.encode(), port)))
                view.ids[addresses[-1]] = data_in(node_id)
                if more and (name := fields_in(more[0]).get(b"hostname")):
                    self._dialler.names[addresses[-1]] = address_in(name, port).host
            if nodes[0][1]:
                view.shards[range(first, last + 1)] = Shard(primary=addresses[0], replicas=tuple(addresses[1:]))
        if not view.ids:
            raise Obstacle(f"the node {asked} knows no slots. Run 'redis-cli --cluster check'.", Then.RECONNECT)
        return view
