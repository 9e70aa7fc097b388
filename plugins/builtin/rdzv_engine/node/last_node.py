"""The last node of a run writes that all members have left: the register outlasts their tombstones (rule 9).

* The *register* is the one value of a run that all nodes share. It is written by compare-and-set.
* A *tombstone* is the mark that a node leaves for one TTL when it withdraws.
* A *page* is a part of the list of a round's members.
"""

from __future__ import annotations

from random import Random

from rdzv_core.backend import CoordinationBackend
from rdzv_engine.machine.register import Register, page_count, rewritten
from rdzv_engine.node.node_lists import read_view
from rdzv_engine.node.orders import Steps, ask
from rdzv_engine.node.presence import Presence
from rdzv_engine.node.random_ids import random_id
from rdzv_engine.node.replica import Replica

LAST = "last-"
"""Begins the ``write_id`` of the node that checks whether all members have left."""


def note_if_last(replica: Replica, presence: Presence, chance: Random, keep: float) -> Steps[None]:
    """Call it when this node has withdrawn from an open run."""
    live_nodes = yield from ask(CoordinationBackend.count)
    if live_nodes:
        return

    yield from replica.read()
    register = replica.stored
    if register is None or register.closed is not None or register.lost == register.world:
        return  # the register already shows that no job runs

    # Nodes that leave together all count nobody. With several pages, a write chooses the one node that reads them.
    if page_count(register.world) > 1:
        marked = rewritten(register, LAST + random_id(chance))
        if register.write_id.startswith(LAST):
            return  # another node was chosen
        if not (yield from _write(marked, replica, presence, keep)):
            return
        register = marked

    # A member without a tombstone may only be cut off from the store.
    view = yield from read_view(register)
    withdrawn_members = view.withdrawn.intersection(view.gone)
    if len(withdrawn_members) == register.world:
        all_lost = rewritten(register, random_id(chance), lost=register.world, reason="all members have left")
        yield from _write(all_lost, replica, presence, keep)


def _write(register: Register, replica: Replica, presence: Presence, keep: float) -> Steps[bool]:
    is_written = yield from replica.write(register)
    if is_written:
        yield from presence.withdraw(keep)  # this gives the register a time to live, since no keep-alive will
    return is_written
