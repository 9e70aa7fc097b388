"""A watch: one request whose answer stays open, with one line of JSON per batch of changes."""

from __future__ import annotations

import json
import threading
from collections import deque
from time import monotonic
from typing import Any

from rdzv_core.kit.http import Connection

from .errors import Broken, Refusal
from .messages import MALFORMED, Change

_CANCELLED = 1  # gRPC's code for a cancelled call


class WatchEnded(Exception):
    """The watch has ended: the member failed, or has compacted the changes. Read the keys and watch again."""


class Watch:
    """Receives the changes of some keys. For one thread at a time; any thread may call :meth:`end`."""

    def __init__(self, connection: Connection, member: int) -> None:
        self.member = member  # the server's index in the endpoint; the pool ends this watch when that server fails
        self.connection = connection
        self._lines: deque[bytearray] = deque()
        self._reading = threading.Lock()
        self._ended = False

    def begin(self, deadline: float) -> None:
        """Wait until etcd has created the watch.

        Raises:
            EtcdError: etcd refused it.
            Broken: The connection was lost.
        """
        try:
            while (line := self._read_line(deadline)) is not None:
                if _result_in(line).get("created"):
                    return
                if monotonic() > deadline:  # other lines must not keep this call alive
                    break
            raise Broken("no answer in time", sent=False)
        except WatchEnded as ended:
            raise Broken(str(ended), sent=False) from ended

    def next(self, timeout: float) -> tuple[Change, ...]:
        """Return the next changes, in order and in complete revisions; empty after ``timeout`` seconds.

        With a timeout of 0, return the changes that have arrived already. With a negative one, return none.

        Raises:
            WatchEnded: The watch has ended.
            EtcdError: etcd cancelled it, for example because a right was revoked.
        """
        if timeout < 0:
            return ()
        try:
            with self._reading:
                return self._read_changes(monotonic() + timeout)
        finally:
            if self._ended:  # end() leaves the closing to a thread that reads
                self.connection.close()

    def _read_changes(self, deadline: float) -> tuple[Change, ...]:
        while (line := self._read_line(deadline)) is not None:
            result = _result_in(line)
            try:
                changes = tuple(Change.read(event) for event in result.get("events", ()))
            except MALFORMED as error:
                raise WatchEnded("the stream is not that of a watch") from error
            if changes or monotonic() > deadline:  # messages without events must not keep this call alive
                return changes
        return ()

    def end(self) -> None:
        """End the watch. A thread in :meth:`next` gets :class:`WatchEnded`, and closes the connection."""
        self._ended = True
        self.connection.interrupt()
        has_no_reader = self._reading.acquire(blocking=False)
        if has_no_reader:
            self.connection.close()
            self._reading.release()

    def close(self) -> None:
        """Close the connection."""
        self.connection.close()

    def _read_line(self, deadline: float) -> bytearray | None:
        """Return the next line that is not blank; None at the deadline."""
        while not self._lines:
            try:
                lines = self.connection.read_lines(deadline, _is_whole)
            except OSError as error:
                raise WatchEnded(f"the connection is lost ({error})") from error
            if not lines:
                return None
            self._lines.extend(line for line in lines if line.strip())
        return self._lines.popleft()


def _is_whole(text: bytearray) -> bool:
    """Before 3.3.21, etcd ends a message with its chunk, and not with a line end."""
    return text.endswith(b"}") and text.count(b"{") == text.count(b"}")


def _result_in(line: bytearray) -> dict[str, Any]:
    """Return the field ``result`` of one message of the stream; empty if it has none.

    Raises:
        WatchEnded: The message ends the watch, and a new watch may work.
        Refusal: etcd has cancelled the watch, and would cancel a new one too.
    """
    try:
        message = json.loads(line)
    except ValueError, RecursionError:
        message = None
    if not isinstance(message, dict):
        raise WatchEnded("the stream is not JSON")

    error = message.get("error")
    if error is not None:
        # The error is an object with a message, or a plain text.
        said = error.get("message", "") if isinstance(error, dict) else str(error)
        raise WatchEnded(said or "the member ended the stream")

    result = message.get("result")
    if not isinstance(result, dict):  # neither an error nor a result, so the caller reads on
        return {}

    if result.get("canceled"):
        reason = str(result.get("cancel_reason", ""))
        refusal = Refusal(_CANCELLED, reason)
        if not refusal.is_temporary:  # for example, the user has lost the right to read these keys
            raise refusal
        # etcd gives no reason if it has compacted the revisions that the watch needs. That counts as temporary.
        raise WatchEnded(reason or f"compacted up to revision {result.get('compact_revision', '?')}")
    return result
