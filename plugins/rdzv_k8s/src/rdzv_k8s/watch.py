"""A watch: the changes of some objects, as the API server sends them."""

from __future__ import annotations

import threading
from time import monotonic

import msgspec

from .api import Api
from .objects import Change

_LONGEST_SILENCE = 150.0
"""Seconds. Each minute, the server sends a ``BOOKMARK`` event, which shows that the watch is still alive."""
_SHORTEST_LIFE = 10.0
"""Seconds. A healthy server ends a watch after many minutes."""
_DECODER = msgspec.json.Decoder(Change, strict=False)


class Watch:
    """Opens a watch for the changes after ``version``. ``path`` is that of a list, with its selector.

    Attributes:
        version: That of the last change.
        is_open: False once it has ended. List the objects again then, and open a new one.
        has_failed: The server or the network has ended it soon after its start. Pause before the next one.
    """

    def __init__(self, api: Api, path: str, version: int) -> None:
        answer = api.call("watch", f"{path}&watch=1&allowWatchBookmarks=true&resourceVersion={version}")
        if answer is None or answer.stream is None:
            raise api.error("does not answer a watch as Kubernetes does.")
        self._stream = answer.stream
        self._reading = threading.RLock()
        self._opened_at = self._heard_at = monotonic()
        self.version = version
        self.is_open = True
        self.has_failed = False

    def read(self, seconds: float) -> list[Change]:
        """Return the changes that have arrived. If there are none, wait up to so many seconds."""
        with self._reading:
            try:
                lines = self._stream.read_lines(monotonic() + seconds)
                changes = [_DECODER.decode(line) for line in lines]
            # An error that the server sends in the watch, such as "410: the version is too old", is no valid change,
            # and so ends up here too.
            except OSError, msgspec.DecodeError, UnicodeError, RecursionError:
                self.has_failed = monotonic() - self._opened_at < _SHORTEST_LIFE
                self.close()
                return []

        if changes:
            self._heard_at = monotonic()
            self.version = changes[-1].object.metadata.resource_version
        elif monotonic() - self._heard_at > _LONGEST_SILENCE:  # not even a bookmark: the connection is lost
            self.close()

        # A bookmark has only a version, and changes no object.
        return [change for change in changes if change.type != "BOOKMARK"]

    def close(self) -> None:
        """End the watch, from any thread."""
        self.is_open = False
        self._stream.interrupt()  # wakes the thread that reads, so that it releases the lock
        with self._reading:
            self._stream.close()
