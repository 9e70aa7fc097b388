"""The claims of jobs at a URL. ``folders/claim.py`` has the rule by which a new job judges them.

A bucket has no locks. So a claim is an object that a thread keeps rewriting, and its content is its *beat*. An empty
claim has ended, because a bucket may forbid deletions.
"""

from __future__ import annotations

import os
import secrets
import threading
from contextlib import suppress

from rdzv_training.buckets.objects import BucketPath
from rdzv_training.folders import claim

_END_SECONDS = 2.0
"""How long a job waits for the deletion of its claim. During an outage, its exit matters more."""


class BucketClaims:
    """See :class:`claim.Claims`."""

    def __init__(self, place: BucketPath) -> None:
        self.place = place
        self._own: _Claim | None = None

    def begin(self) -> None:
        """Write this job's claim. All its rounds use one name, so the claims of killed workers do not pile up."""
        self._own = _Claim(self.place / claim.name_own_claim("all"))

    def end(self) -> None:
        """End this job's claim, if it has one."""
        own, self._own = self._own, None
        if own:
            own.end()

    def list_live(self) -> list[str]:
        """Return the names of the claims that have not ended."""
        return [path.name for path in self.place.scan() if claim.is_claim(path.name) and path.size]

    def read_beat(self, name: str) -> bytes | None:
        """Return the content of a claim; None if it has ended."""
        with suppress(FileNotFoundError):
            return (self.place / name).read_bytes() or None
        return None

    def delete(self, name: str) -> None:
        """End the claim of a dead job."""
        _delete(self.place / name)


class _Claim:
    def __init__(self, path: BucketPath) -> None:
        self._path = path
        self._owner_pid = os.getpid()
        self._has_ended = threading.Event()
        self._prompt = claim.Prompt()

        self._write_beat()
        self._thread = threading.Thread(target=self._beat, name="rdzv-claim", daemon=True)
        self._thread.start()

    def end(self) -> None:
        is_fork = os.getpid() != self._owner_pid
        if is_fork:
            return

        self._has_ended.set()
        if threading.current_thread() is not self._thread:  # the garbage collector may call this within a beat
            self._thread.join(_END_SECONDS)

    def _beat(self) -> None:
        while not self._has_ended.wait(claim.BEAT_SECONDS) and not self._prompt.has_returned():
            with suppress(OSError):
                self._write_beat()
        _delete(self._path)  # in this thread, so that no late beat brings the claim back

    def _write_beat(self) -> None:
        self._path.write_bytes(secrets.token_hex(8).encode())


def _delete(path: BucketPath) -> None:
    with suppress(OSError):
        try:
            path.unlink()
        except PermissionError:
            path.write_bytes(b"")
