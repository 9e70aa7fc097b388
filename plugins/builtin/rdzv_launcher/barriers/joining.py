"""Joins until a round has formed whose members all reach the store of its rank 0.

A spare waits for a later round, without a timeout.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from typing import NamedTuple

from rdzv_core.api import Observers, RendezvousInfo
from rdzv_core.errors import RendezvousTimeoutError, see
from rdzv_core.events import Event, NodeSpare
from rdzv_engine.for_launcher import DynamicRendezvousHandler, Restart
from rdzv_launcher.barriers.arrival import Shared, all_arrive

logger = logging.getLogger("rdzv_core.torchrun")

LAST_ARRIVAL_SECONDS = 3.0
"""Seconds for the members to reach the store of a round that completes just before the join times out."""


class _Cause(NamedTuple):
    """Why no round has worked so far, for the error at the timeout."""

    text: str
    is_unreachable: bool
    """A member could not connect to rank 0. That cause is kept: later ones only say that this member is lost."""


_UNKNOWN_CAUSE = _Cause(
    "a member did not connect. Check the firewall between the nodes, and their logs", is_unreachable=False
)


class Joining:
    """The joins of one node. All tries of a join share one ``join_timeout``."""

    def __init__(self, handler: DynamicRendezvousHandler, clock: Callable[[], float]) -> None:
        self._handler = handler
        self._clock = clock

        # The observer gets the flag as a local variable. With self, it would form a reference cycle with the handler.
        was_spare = threading.Event()
        self._was_spare = was_spare
        """Set, from the handler's thread, when this node has begun to wait as a spare."""

        def note_spare(event: Event) -> None:
            if isinstance(event, NodeSpare):
                was_spare.set()

        handler.observe(Observers(events=note_spare))

    def join(self, shared: Callable[[], Sequence[Shared]]) -> RendezvousInfo:
        """Join round after round until all members of one have reached its store, and return that round.

        ``shared`` returns what the members tell each other while they arrive.

        Raises:
            RendezvousError: See :meth:`DynamicRendezvousHandler.next_rendezvous`.
        """
        handler = self._handler
        # A member that cannot reach the store gives up within one bootstrap_timeout. The others must wait longer.
        longest_arrival = 2 * handler.options["bootstrap_timeout"]
        join_timeout = handler.settings.timeout.join.total_seconds()
        deadline = self._clock() + join_timeout
        cause = _UNKNOWN_CAUSE

        info = handler.next_rendezvous()
        while True:
            if self._was_spare.is_set():  # the time as a spare does not count, so the timeout begins anew
                self._was_spare.clear()
                deadline = self._clock() + join_timeout

            time_left = deadline - self._clock()
            time_for_arrival = max(LAST_ARRIVAL_SECONDS, time_left)
            arrival_timeout = min(longest_arrival, time_for_arrival)
            if info.world_size == 1:  # there is nobody to wait for
                return info
            if all_arrive(info.store, info.world_size, lambda: handler.round_is_current, arrival_timeout, shared()):
                return info

            # The round was given up. The handler's "trouble" says why, if the handler knows.
            if not cause.is_unreachable and handler.trouble.text:
                text, restart_cause = handler.trouble
                cause = _Cause(text, is_unreachable=restart_cause is Restart.UNREACHABLE)

            time_left = deadline - self._clock()
            if time_left <= 0:
                break
            logger.warning("Not all members reached the TCPStore of the round: joining the next one.")
            try:
                info = handler.next_rendezvous(time_left)
            except RendezvousTimeoutError as error:
                if not cause.is_unreachable:
                    cause = _Cause(error.message, is_unreachable=False)
                break

        raise self._create_timeout_error(join_timeout, cause.text)

    def _create_timeout_error(self, join_timeout: float, cause: str) -> RendezvousTimeoutError:
        # A cause that comes from another timeout already ends with this link to the manual.
        link = see("It waits")
        cause = cause.removesuffix(link).rstrip(". ")
        return RendezvousTimeoutError(
            f"In {join_timeout:.0f} s, run '{self._handler.get_run_id()}' had no round in which all members reached "
            f"the TCPStore of rank 0: {cause}. {link}",
            story=self._handler.story,
        )
