"""What the last node that leaves an open run writes into the register, for the next job (rule 9).

It writes that all members have left, because the register stays longer than their tombstones. The next job could
otherwise not tell whether they are only cut off from the store.

If there are automatic drains, it removes them and the ledger. They may come from a bug, which the user fixes before
the next job.
"""

from __future__ import annotations

from random import Random

from rdzv_core.backend import CoordinationBackend
from rdzv_engine.machine.state.register import Register, next_revision, page_count
from rdzv_engine.node.base.node_lists import read_view
from rdzv_engine.node.base.orders import Steps, ask
from rdzv_engine.node.base.random_ids import random_id
from rdzv_engine.node.base.replica import Replica
from rdzv_engine.node.liveness.presence import Presence

LAST_NODE_PREFIX = "last-"
"""Begins the ``write_id`` of the node that checks whether all members have left."""


def note_if_last(replica: Replica, presence: Presence, rng: Random, keep: float) -> Steps[None]:
    """After this node has withdrawn from an open run: if it was the last one, prepare the register for the next job.

    ``keep`` is the number of seconds for which the store is to keep the register after that.
    """
    live_nodes = yield from ask(CoordinationBackend.count)
    if live_nodes:
        return  # this node is not the last

    yield from replica.read()
    register = replica.last_seen
    if register is None or register.closed is not None:
        return  # the register already shows that no job runs

    if register.has_automatic_drains:
        register = next_revision(register.without_automatic_drains(), random_id(rng))
        is_written = yield from _write(register, replica, presence, keep)
        if not is_written:
            return  # another node that leaves was faster, or a new one has come

    if register.announced_lost_count == register.member_count:
        return  # the register already counts all members as lost

    # If many nodes leave together, each of them gets here, and would read all pages. So in a round with several pages,
    # they first compete for one write, and only the winner goes on.
    if page_count(register.member_count) > 1:
        marked = next_revision(register, LAST_NODE_PREFIX + random_id(rng))
        if register.write_id.startswith(LAST_NODE_PREFIX):
            return  # another node has won already
        has_won = yield from _write(marked, replica, presence, keep)
        if not has_won:
            return
        register = marked

    # Count the members that have left a tombstone. A member without one may only be cut off from the store.
    view = yield from read_view(register)
    members_without_record = view.absent_ids
    withdrawn_members = view.withdrawn_ids.intersection(members_without_record)
    if len(withdrawn_members) == register.member_count:
        all_lost = next_revision(
            register, random_id(rng), announced_lost_count=register.member_count, reason="all members have left"
        )
        yield from _write(all_lost, replica, presence, keep)


def _write(register: Register, replica: Replica, presence: Presence, keep: float) -> Steps[bool]:
    is_written = yield from replica.write(register)
    if is_written:
        yield from presence.withdraw(keep)  # withdrawing again sets when the register expires; no keep-alive will
    return is_written
