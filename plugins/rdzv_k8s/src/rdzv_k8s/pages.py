"""Stores pages, the parts of the list of a round's members, in one group for each round.

One Lease holds several pages, because a write is slow and a read is cheap.

The census lives as long as the pages. The resource version of a Lease's first write tells which of two groups is older.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from time import monotonic

from .api import ForbiddenError
from .lease import Lease, Notes, Step, note, pack, renew
from .leases import Leases, digest

_PAGES_PER_LEASE = 32
_LARGEST_COPY = 4096
"""Bytes. So much fits beside the largest register."""


class Pages:
    """Reads and writes the pages of one run."""

    def __init__(self, leases: Leases) -> None:
        self._leases = leases
        self._renewed: tuple[str, float] | None = None
        """The arguments of the last renewal."""
        self._renew_at = 0.0
        self._copy_steps: list[Step] = []
        """The steps of a JSON patch that copies the newest pages into the run's Lease."""
        self._current_group: str | None = None
        """The group that this client has put into the register, while older groups may exist."""

    def publish(self, group: str, pages: Sequence[bytes], keep: float) -> None:
        """Store a round's pages for ``keep`` seconds; renew those that exist.

        If they are new and small, also prepare a patch that copies them into the run's Lease. :meth:`take_copy` returns
        it.
        """
        # The pages of earlier rounds are usually deleted at the leader's next keep-alive. If no keep-alive has come
        # since the last round, delete them now.
        if self._current_group is not None:
            self._delete_older(self._current_group, self._find())

        for first in range(0, len(pages), _PAGES_PER_LEASE):
            name = f"{self._prefix(group)}{first // _PAGES_PER_LEASE}"
            data = pack(pages[first : first + _PAGES_PER_LEASE])
            is_new = self._create_or_renew(name, data, keep)

            # The pages of a small round also go into the run's Lease, so that no member has to ask for its page.
            is_small_round = len(pages) <= _PAGES_PER_LEASE and len(data) <= _LARGEST_COPY
            if is_new and is_small_round:  # note() returns the steps of a patch, for the next write of the register
                self._copy_steps = note(group=digest(group), pages=data)

    def mark_current(self, group: str) -> None:
        """Note that the register names this group now. The next renewal or publication deletes older ones."""
        self._current_group = group

    def take_copy(self) -> list[Step]:
        """Return, once, the steps that copy the newest pages into the run's Lease; none if they are too large."""
        steps, self._copy_steps = self._copy_steps, []
        return steps

    def page(self, group: str, index: int, run: Lease | None) -> bytes | None:
        """Return one page, if it exists. That needs no request if the run's Lease has a copy."""
        lease_number, position = divmod(index, _PAGES_PER_LEASE)
        if run and _has_copy(run, group) and lease_number == 0:  # only a round that fits into one Lease is copied
            pages = run.unpack(run.notes.pages)
        else:
            lease = self._leases.get(f"{self._prefix(group)}{lease_number}")
            pages = lease.unpack(lease.notes.data) if lease else []
        return pages[position] if position < len(pages) else None

    def renew(self, group: str, keep: float) -> None:
        """Keep a round's pages for at least ``keep`` seconds, and delete those of older rounds.

        They get a tenth more, so most keep-alives need no request.
        """
        now = monotonic()
        if self._renewed == (group, keep) and now < self._renew_at:
            return

        found = self._find()
        self._keep(found, self._prefix(group), 1.1 * keep)
        self._delete_older(group, found)
        self._renewed = (group, keep)
        self._renew_at = now + 0.1 * keep

    def expire(self, keep: float) -> None:
        """Let all groups expire in ``keep`` seconds."""
        self._keep(self._find(), prefix="", seconds=keep)  # each name begins with ""

    def _create_or_renew(self, name: str, data: bytes, keep: float) -> bool:
        """Return whether the Lease is new."""
        for _ in self._leases.api.attempts():
            created = self._leases.create(name, kind="pages", notes=Notes(ttl=keep, data=data))
            if created:
                return True

            # The server has answered with a conflict. Usually the Lease exists. But two writers may also have collided
            # on the counter of a resource quota; then the Lease is missing, and the next pass creates it.
            existing = self._leases.get(name)
            renewed = self._renew(existing, keep) if existing else None
            if renewed:
                break
        return False

    def _find(self) -> Collection[Lease]:
        found, _ = self._leases.find(self._leases.by_kind("pages", "census"))
        return found.values()

    def _keep(self, found: Collection[Lease], prefix: str, seconds: float) -> None:
        for lease in found:
            if lease.name.startswith(prefix) or _is_census(lease):
                self._renew(lease, seconds)

    def _renew(self, lease: Lease, seconds: float) -> Lease | None:
        # Store the version of the first write: until the first change it is the Lease's own version, which this patch
        # raises.
        return self._leases.patch(lease.name, *note(ttl=seconds, arrival=lease.arrival), renew())

    def _delete_older(self, group: str, found: Collection[Lease]) -> None:
        """Delete the pages that were first written before those of ``group``, because they would fill a quota.

        Newer ones stay: the register may name them by now. The census, the list of the nodes in pods, stays too.
        """
        arrivals = [lease.arrival for lease in found if lease.name.startswith(self._prefix(group))]
        group_arrival = min(arrivals, default=0)  # if the group is missing, nothing counts as older
        with suppress(ForbiddenError):  # rounds must also work without the right to delete
            for lease in found:
                if lease.arrival < group_arrival and not _is_census(lease):
                    self._leases.delete(lease)
        self._current_group = None

    def _prefix(self, group: str) -> str:
        return f"{self._leases.prefix}-pages-{digest(group)}-"


def _has_copy(run: Lease, group: str) -> bool:
    """Whether the run's Lease has a copy of these pages, and has not expired."""
    return run.notes.group == digest(group) and run.remaining > 0


def _is_census(lease: Lease) -> bool:
    return lease.name.endswith("-census")
