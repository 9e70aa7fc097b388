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

_FIRST_PAUSE, _LONGEST_PAUSE = 4.0, 60.0
_FORBIDDEN_SECONDS = 600.0


class Lookout(threading.Thread):
    """Calls ``tell`` with each version of the object ``name`` in ``collection``. The right to do so is optional.

    Attributes:
        has_looked: Set when the first read has ended, well or not.
    """

    def __init__(self, api: Api, collection: str, name: str, tell: Callable[[Object], None]) -> None:
        super().__init__(name="rdzv-k8s-lookout", daemon=True)
        self._api = api
        self._path = f"{collection}?fieldSelector=metadata.name%3D{quote(name, safe='')}"
        self._tell = tell
        self.has_looked = threading.Event()

    def run(self) -> None:
        """Watch, and watch again when that ends."""
        backoff, pause, has_worked = Backoff(_FIRST_PAUSE, _LONGEST_PAUSE), 0.0, False
        while not self._api.closed.wait(pause):
            try:
                if not self._follow().has_failed:
                    backoff.reset()
                pause, has_worked = backoff.next(), True
            except RendezvousConnectionError as error:
                logger.debug("Cannot watch %s: %s", self._path, error)
                lacks_right = isinstance(error, ForbiddenError) and not has_worked
                pause = _FORBIDDEN_SECONDS * SystemRandom().uniform(0.2, 1) if lacks_right else backoff.next()
            self.has_looked.set()

    def _follow(self) -> Watch:
        listed = self._api.decode(self._api.call("list", self._path), ObjectList)
        for found in listed.items:
            self._tell(found)
        self.has_looked.set()
        with closing(Watch(self._api, self._path, listed.metadata.resource_version)) as watch:
            while watch.is_open and not self._api.closed.is_set():
                for change in watch.read(1.0):
                    self._tell(change.object)
        return watch
