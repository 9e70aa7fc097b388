"""The pages of rounds. One Lease holds several, because a write is slow and a read is cheap."""

from __future__ import annotations

from collections.abc import Sequence
from time import monotonic

from .lease import Lease, Notes, Step, note, pack, renew
from .leases import Leases, digest

_PER_LEASE = 32
_LARGEST_COPY = 4096
"""Bytes. So much fits beside the largest register."""


class Pages:
    """Reads and writes the pages of one run."""

    def __init__(self, leases: Leases) -> None:
        self._leases = leases
        self._renewed: tuple[str, float] | None = None
        """The arguments of the last renewal."""
        self._renew_at = 0.0
        self._copy: list[Step] = []

    def publish(self, group: str, pages: Sequence[bytes], keep: float) -> None:
        """Store pages; renew those that exist."""
        for first in range(0, len(pages), _PER_LEASE):
            name = f"{self._prefix(group)}{first // _PER_LEASE}"
            data = pack(pages[first : first + _PER_LEASE])
            if not self._leases.create(name, "pages", Notes(ttl=keep, data=data)):
                self._leases.patch(name, *note(ttl=keep), renew())
            elif len(pages) <= _PER_LEASE and len(data) <= _LARGEST_COPY:
                self._copy = note(group=digest(group), pages=data)

    def take_copy(self) -> list[Step]:
        """Return, once, the steps that copy the newest pages into the run's Lease; none if they are too large."""
        steps, self._copy = self._copy, []
        return steps

    def page(self, group: str, index: int, run: Lease | None) -> bytes | None:
        """Return one page, if it exists. That needs no request if the run's Lease has a copy."""
        number, place = divmod(index, _PER_LEASE)
        if run and run.notes.group == digest(group) and run.remaining > 0 and number == 0:
            pages = run.unpack(run.notes.pages)
        else:
            lease = self._leases.get(f"{self._prefix(group)}{number}")
            pages = lease.unpack(lease.notes.data) if lease else []
        return pages[place] if place < len(pages) else None

    def renew(self, group: str, keep: float) -> None:
        """Keep a group for at least ``keep`` seconds. It gets a tenth more, so most keep-alives need no request."""
        now = monotonic()
        if self._renewed != (group, keep) or now >= self._renew_at:
            self._keep(self._prefix(group), 1.1 * keep)
            self._renewed, self._renew_at = (group, keep), now + 0.1 * keep

    def expire(self, keep: float) -> None:
        """Let all groups expire in ``keep`` seconds."""
        self._keep("", keep)

    def _keep(self, prefix: str, seconds: float) -> None:
        found, _ = self._leases.find(self._leases.by_kind("pages", "census"))
        for name in found:
            if name.startswith(prefix) or name.endswith("-census"):  # it lives as long as the pages
                self._leases.patch(name, *note(ttl=seconds), renew())

    def _prefix(self, group: str) -> str:
        return f"{self._leases.prefix}-pages-{digest(group)}-"
