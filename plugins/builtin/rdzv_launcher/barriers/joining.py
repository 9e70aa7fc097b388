"""Joins until a round has formed whose members all reach the store of its rank 0."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence

from rdzv_core.api import Observers, RendezvousInfo
from rdzv_core.errors import RendezvousTimeoutError, see
from rdzv_core.events import Event, NodeSpare
from rdzv_engine.for_launcher import DynamicRendezvousHandler, Restart
from rdzv_launcher.barriers.arrival import Shared, all_arrive

logger = logging.getLogger("rdzv_core.torchrun")

LAST_ARRIVAL_SECONDS = 3.0
"""Seconds for the members to reach the store of a round that completes just before the join times out."""


class Joining:
    """The joins of one node. All tries of a join share one ``join_timeout``."""

    def __init__(self, handler: DynamicRendezvousHandler, clock: Callable[[], float]) -> None:
        self._handler, self._clock = handler, clock
        was_spare = self._was_spare = threading.Event()

        def note_spare(event: Event) -> None:
            if isinstance(event, NodeSpare):
                was_spare.set()

        handler.observe(Observers(events=note_spare))

    def join(self, shared: Callable[[], Sequence[Shared]]) -> RendezvousInfo:
        """Return the round. ``shared`` returns what its members tell each other while they arrive.

        Raises:
            RendezvousError: See :meth:`DynamicRendezvousHandler.next_rendezvous`.
        """
        handler = self._handler
        # A member that cannot reach the store gives up within one bootstrap_timeout.
        patience = 2 * handler.options["bootstrap_timeout"]
        limit = handler.settings.timeout.join.total_seconds()
        deadline = self._clock() + limit
        cause = "a member did not connect. Check the firewall between the nodes, and their logs"
        kind: Restart | None = None
        info = handler.next_rendezvous()
        while True:
            if self._was_spare.is_set():  # a spare waits without a limit
                self._was_spare.clear()
                deadline = self._clock() + limit
            seconds, world = min(patience, max(LAST_ARRIVAL_SECONDS, deadline - self._clock())), info.world_size
            if world == 1 or all_arrive(info.store, world, lambda: handler.round_is_current, seconds, shared()):
                return info
            # A member that cannot connect ends up as lost, which says less.
            if kind is not Restart.UNREACHABLE and handler.trouble.text:
                cause, kind = handler.trouble
            if (left := deadline - self._clock()) <= 0:
                break
            logger.warning("Not all members reached the TCPStore of the round: joining the next one.")
            try:
                info = handler.next_rendezvous(left)
            except RendezvousTimeoutError as error:
                cause = cause if kind is Restart.UNREACHABLE else error.message
                break
        raise RendezvousTimeoutError(
            f"In {limit:.0f} s, run '{handler.get_run_id()}' had no round in which all members reached the TCPStore of "
            f"rank 0: {cause.removesuffix(see('It waits')).rstrip('. ')}. {see('It waits')}",
            story=handler.story,
        )
