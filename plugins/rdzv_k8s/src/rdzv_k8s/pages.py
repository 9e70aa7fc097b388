"""The pages of rounds. One Lease holds several, because a write is slow and a read is cheap."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from time import monotonic

from .api import ForbiddenError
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
        self._current: str | None = None
        """The group that this client has put into the register, while older groups may exist."""

    def publish(self, group: str, pages: Sequence[bytes], keep: float) -> None:
        """Store pages; renew those that exist."""
        if self._current is not None:  # rounds come faster than keep-alives
            self._delete_older(self._current, self._find())
        for first in range(0, len(pages), _PER_LEASE):
            name = f"{self._prefix(group)}{first // _PER_LEASE}"
            data = pack(pages[first : first + _PER_LEASE])
            if self._create(name, data, keep) and len(pages) <= _PER_LEASE and len(data) <= _LARGEST_COPY:
                self._copy = note(group=digest(group), pages=data)

    def mark_current(self, group: str) -> None:
        """Note that the register names this group now. The next renewal or publication deletes older ones."""
        self._current = group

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
            found = self._find()
            self._keep(found, self._prefix(group), 1.1 * keep)
            self._delete_older(group, found)
            self._renewed, self._renew_at = (group, keep), now + 0.1 * keep

    def expire(self, keep: float) -> None:
        """Let all groups expire in ``keep`` seconds."""
        self._keep(self._find(), "", keep)

    def _create(self, name: str, data: bytes, keep: float) -> bool:
        """Return whether the Lease is new. A conflict may also be one about the counter of a quota."""
        for _ in self._leases.api.attempts():
            if self._leases.create(name, "pages", Notes(ttl=keep, data=data)):
                return True
            if (held := self._leases.get(name)) and self._renew(held, keep):
                break
        return False

    def _find(self) -> Collection[Lease]:
        found, _ = self._leases.find(self._leases.by_kind("pages", "census"))
        return found.values()

    def _keep(self, found: Collection[Lease], prefix: str, seconds: float) -> None:
        for lease in found:
            if lease.name.startswith(prefix) or lease.name.endswith("-census"):  # it lives as long as the pages
                self._renew(lease, seconds)

    def _renew(self, lease: Lease, seconds: float) -> Lease | None:
        return self._leases.patch(lease.name, *note(ttl=seconds, arrival=lease.arrival), renew())

    def _delete_older(self, group: str, found: Collection[Lease]) -> None:
        """Old pages would fill a quota. Newer ones stay: the register may name them by now."""
        first = min((lease.arrival for lease in found if lease.name.startswith(self._prefix(group))), default=0)
        with suppress(ForbiddenError):  # a round needs no right to delete
            for lease in found:
                if lease.arrival < first and not lease.name.endswith("-census"):
                    self._leases.delete(lease)
        self._current = None

    def _prefix(self, group: str) -> str:
        return f"{self._leases.prefix}-pages-{digest(group)}-"
