"""The last node of a run writes that all members have left: the register outlasts their tombstones (rule 9)."""

from __future__ import annotations

from random import Random

from rdzv_core.backend import CoordinationBackend
from rdzv_engine.machine.register import Register, page_count, rewritten
from rdzv_engine.node.leading import word
from rdzv_engine.node.node_lists import read_view
from rdzv_engine.node.orders import (
    Steps,
    ask,
)
from rdzv_engine.node.presence import Presence
from rdzv_engine.node.replica import Replica

LAST = "last-"
"""Begins the ``write_id`` of the node that checks whether all members have left."""


def note_if_last(replica: Replica, presence: Presence, chance: Random, keep: float) -> Steps[None]:
    """Call it when this node has withdrawn from an open run."""
    if (yield from ask(CoordinationBackend.count)):
        return
    yield from replica.read()
    register = replica.stored
    if register is None or register.closed is not None or register.lost == register.world:
        return
    if page_count(register.world) > 1:
        # Nodes that leave together all count nobody. A write chooses the one that reads the pages.
        chosen = rewritten(register, LAST + word(chance))
        if register.write_id.startswith(LAST) or not (yield from _write(chosen, replica, presence, keep)):
            return
        register = chosen
    view = yield from read_view(register)
    if len(view.withdrawn.intersection(view.gone)) == register.world:
        left = rewritten(register, word(chance), lost=register.world, reason="all members have left")
        yield from _write(left, replica, presence, keep)


def _write(register: Register, replica: Replica, presence: Presence, keep: float) -> Steps[bool]:
    if is_written := (yield from replica.write(register)):
        yield from presence.withdraw(keep)  # no keep-alive gives it a time to live
    return is_written
