"""Follows one object, such as this process's pod, for as long as the client is open."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from contextlib import closing
from random import SystemRandom
from urllib.parse import quote

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.backoff import Backoff

from .api import Api, ForbiddenError
from .objects import Object, ObjectList
from .watch import Watch

logger = logging.getLogger("rdzv_core.k8s")

_FIRST_PAUSE = 4.0
_LONGEST_PAUSE = 60.0
"""Seconds between two watches."""
_FORBIDDEN_SECONDS = 600.0
"""The longest pause before a forbidden watch is tried again."""
_SHORTEST_SHARE = 0.2
"""Each such pause is a random share of the longest, from this one up, so that the pods do not retry together."""


class Lookout(threading.Thread):
    """Calls ``on_change`` with each version of the object ``name`` in ``collection``, if the account may watch it.

    Attributes:
        has_looked: Set when the first read has ended, well or not. The handler waits for it before its first join.
    """

    def __init__(self, api: Api, collection: str, name: str, on_change: Callable[[Object], None]) -> None:
        super().__init__(name="rdzv-k8s-lookout", daemon=True)
        self._api = api
        self._path = f"{collection}?fieldSelector=metadata.name%3D{quote(name, safe='')}"
        self._on_change = on_change
        self.has_looked = threading.Event()

    def run(self) -> None:
        """Watch, and watch again when that ends."""
        backoff = Backoff(_FIRST_PAUSE, _LONGEST_PAUSE)
        pause = 0.0
        has_worked = False
        while not self._api.closed.wait(pause):  # sleeps for ``pause``; closing the client ends sleep and loop
            try:
                ended_watch = self._follow()
            except RendezvousConnectionError as error:
                logger.debug("Cannot watch %s: %s", self._path, error)
                # The right to watch is optional, so all pods of a job may lack it. Then they retry rarely, each at a
                # random time. But if a watch has worked before, the refusal may come from a server that is just
                # starting.
                lacks_right = isinstance(error, ForbiddenError) and not has_worked
                if lacks_right:
                    pause = _FORBIDDEN_SECONDS * SystemRandom().uniform(_SHORTEST_SHARE, 1)
                else:
                    pause = backoff.next()
            else:
                has_worked = True
                # A healthy server ends each watch after many minutes. Only one that broke soon after its start counts
                # as failed, and makes the pauses grow.
                if not ended_watch.has_failed:
                    backoff.reset()
                pause = backoff.next()
            self.has_looked.set()

    def _follow(self) -> Watch:
        """Read the object, and report its changes until the watch ends."""
        answer = self._api.call("list", self._path)
        listed = self._api.decode(answer, ObjectList)
        for found in listed.items:  # at most one, since the path selects by name
            self._on_change(found)
        self.has_looked.set()

        with closing(Watch(self._api, self._path, listed.metadata.resource_version)) as watch:
            while watch.is_open and not self._api.closed.is_set():
                for change in watch.read(seconds=1.0):  # short, so that a closed client is noticed
                    self._on_change(change.object)
        return watch
