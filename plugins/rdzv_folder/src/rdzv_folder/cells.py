"""Keys with compare-and-set and a TTL, made of folders. There is no lock.

Each key has a folder, its *cell*. That holds one empty folder, the *head*, whose name says which value is current
(:mod:`.names`). The name also has a *trail*: the random stamps of the last writes. In this module, ``value`` is the
name of a stored value, and ``content`` is its bytes. A *sweep* deletes values that no head names.

A writer stores its value, and renames the head. Only one rename finds the old name, and no name returns. The first
writer prepares a whole cell beside its value, the *draft*, and renames that into place. This works only if there is no
cell, or an empty one.

A key expires when a reader has seen the same head for its TTL. The reader deletes that head, so all nodes agree.

A new reader has watched nothing. It takes a key for expired if the time in the head's name says so, and the time stamp
of the cell agrees. Clocks and stamps may be wrong, so it leaves that head in place, unless it is ``VERY_OLD``.

A client that has not begun to write deletes nothing.
"""

from __future__ import annotations

import json
import os
import secrets
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from shlex import quote

from .files import (
    ATTEMPTS,
    GONE,
    MOST_REMEMBERED,
    NOT_EMPTY,
    READ_ONLY,
    Files,
    UnfitFolderError,
    ignoring,
    remove_if_empty,
)
from .names import ANY_HEAD, KEY, TRAIL, Head, group_of, is_first_value

VERY_OLD = 86400.0
"""Seconds after its end from which a key is deleted without watching it. This is more than a wrong time zone."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sighting:
    """What this client knows of a key. Times are of its monotonic clock."""

    head: Head
    since: float
    """The head was written at this time or earlier. This client has watched that."""
    dated: float
    """When it was written, according to clocks and time stamps. Never after ``since``."""
    by_writer: bool
    """This client was a writer when it dated the head, so it could read the clock of the file server."""
    at: float
    """The head was current at this time or later."""
    content: bytes | None = None
    """None if the value was not read, or is lost."""

    @property
    def expires_at(self) -> float:
        """Unless the key is written again."""
        return self.dated + self.head.ttl

    @property
    def is_live(self) -> bool:
        """If not, readers find no value, and a first write replaces the head."""
        return self.at < self.expires_at

    @property
    def may_be_deleted(self) -> bool:
        """It was watched for its TTL, or is very old."""
        return self.at >= min(self.since + self.head.ttl, self.expires_at + VERY_OLD)


class Cells:
    """The keys of the run whose folder is called ``name``. Any thread may call any member; each may block for ever."""

    def __init__(self, files: Files, name: str) -> None:
        self.files = files
        self.path = os.path.join(files.root, name)
        self.seen: dict[str, Sighting] = {}
        """The last look at each key."""
        self.writer = secrets.token_hex(4)
        self._version = 0
        self._may_write = False
        self._writers: dict[str, tuple[int, float]] = {}
        """The highest version that was seen of each writer, and its ``since``."""

    def path_of(self, key: str, value: str = "") -> str:
        """Return the folder of a cell, or of one of its values."""
        cell = f"{self.path}/{group_of(key)}/{key}"
        return f"{cell}@{value}" if value else cell

    def names(self, group: str) -> list[str]:
        """List the cells and values of a group, and forget the keys that are gone."""
        # Before the listing, and of a copy: other threads add keys meanwhile.
        before = {key for key in self.seen.copy() if group_of(key) == group}
        names = [name for name in self.files.names(f"{self.path}/{group}") if group_of(name) == group]
        for key in before.difference(names):
            self.seen.pop(key, None)
        return names

    def keys(self, group: str) -> list[str]:
        """List the keys of a group, also expired ones that nobody has looked at."""
        return [name for name in self.names(group) if KEY.fullmatch(name)]

    # --- reading

    def read(self, key: str) -> Sighting | None:
        """Like :meth:`look`, with the content of a live key."""
        seen = self.look(key)
        while seen and seen.is_live and seen.content is None:
            value = seen.head.value
            stored = self.files.read(f"{self.path_of(key, value)}/value")
            if stored is not None:
                _run_id, _, content = stored.partition(b"\n")
                seen = replace(seen, content=content)
                self.seen[key] = seen
                break

            # The value is gone. Usually a writer has replaced it, and the new head names another one.
            seen = self.look(key)
            if seen and seen.head.value == value:
                break  # not replaced, but deleted by hand: the next write repairs it
        return seen

    def has_value(self, key: str, value: str) -> bool:
        """Return whether a value is still there. Many sites delete files that were not used for some weeks."""
        return os.path.exists(f"{self.path_of(key, value)}/value")

    def read_run_id(self, key: str) -> str | None:
        """Return the id of the run, if it has this key."""
        for _ in range(ATTEMPTS):
            seen = self.look(key)
            if seen is None or not seen.is_live:
                break
            with suppress(ValueError, RecursionError):  # the value was replaced meanwhile, or is damaged
                stored = self.files.read(f"{self.path_of(key, seen.head.value)}/value") or b""
                first_line = stored.partition(b"\n")[0]
                return str(json.loads(first_line))
        return None

    def look(self, key: str) -> Sighting | None:
        """Read the head of a key, which may have expired. Return None if there is none, or this call deleted it."""
        for _ in range(ATTEMPTS):
            began = time.monotonic()
            head = self._read_head(key)
            if head is None:
                self.seen.pop(key, None)
                return None

            seen = self._sight(key, head, began)
            self.seen[key] = seen
            if not (self.files.is_writer and seen.may_be_deleted):
                return seen

            # Delete the expired head, and look again: its writer may have renewed it first.
            try:
                self.delete(key, head)
            except OSError as error:
                if error.errno in READ_ONLY:  # this client may not delete it, but it has expired all the same
                    return None
                raise
        raise OSError(f"the expired key {self.path_of(key)} cannot be deleted")

    def _read_head(self, key: str) -> Head | None:
        """Return the head of a key, or None if the key does not exist."""
        cell = self.path_of(key)
        for attempt in range(ATTEMPTS):  # during a rename, a listing may have both names, or none
            names = self.files.names(cell)
            heads = [head for head in map(Head.parse, names) if head is not None]
            if len(heads) == 1:
                return heads[0]

            has_any_head = any(ANY_HEAD.match(name) for name in names)
            if not has_any_head and self._confirm_absence(cell, names, is_last_attempt=attempt == ATTEMPTS - 1):
                return None
            time.sleep(0.001 * attempt)

        # It stays so, which no rename explains.
        if heads:
            return self._keep_newest(cell, heads)
        if names:
            raise UnfitFolderError(
                f"{cell} has files of another program, or of a later rdzv-folder. Use another run id, or run "
                f"`rm -r {quote(cell)}`"
            )
        raise OSError(f"{cell} looks empty, but cannot be deleted. If this stays so, run `rm -r {quote(cell)}`")

    def _confirm_absence(self, cell: str, names: list[str], *, is_last_attempt: bool) -> bool:
        """Return whether a cell has really no head. Its listing had none, but may have missed one in a rename."""
        if not self.files.is_writer:  # it deletes nothing, so it can only list again
            return is_last_attempt or not os.path.isdir(cell)

        # Only an empty folder can be deleted, so that is the proof. A file manager may have left files there.
        if names:
            with ignoring(*GONE, *READ_ONLY):
                self.files.delete_files(cell)
        return remove_if_empty(cell)

    def _keep_newest(self, cell: str, heads: list[Head]) -> Head:
        """A folder that was copied twice to one place has the heads of both times."""
        *older, newest = sorted(heads, key=lambda head: (head.version, str(head)))
        if self.files.is_writer:  # or an older one would be current again when the newest expires
            for head in older:
                self._remove_head(f"{cell}/{head}")
        return newest

    def _sight(self, key: str, head: Head, began: float) -> Sighting:
        """Return what is known of a key, after a read that ``began`` then has found this head."""
        last = self.seen.get(key)
        is_writer = self.files.is_writer
        if last is not None and last.head.version == head.version:
            # A date from this host's clock is checked again, once this client can read the clock of the file server.
            has_date_of_own_clock = not last.by_writer and last.dated < last.since
            if is_writer and has_date_of_own_clock:
                last = replace(last, dated=min(last.since, self._date(key, head)), by_writer=True)
            return replace(last, at=began)

        # If another head was there a moment ago, this one is new. No clock or time stamp is needed to date it.
        is_watched = last is not None and began - last.at < head.ttl / 2
        since = self._written_no_later_than(head, is_watched=is_watched)
        dated = since if is_watched else min(since, self._date(key, head))

        # A keep-alive renames the head, but keeps the value.
        content = last.content if last is not None and last.head.value == head.value else None
        return Sighting(head=head, since=since, dated=dated, by_writer=is_writer, at=began, content=content)

    def _written_no_later_than(self, head: Head, *, is_watched: bool) -> float:
        """Return the ``since`` of a head that is seen for the first time."""
        now = time.monotonic()
        latest_version, latest_since = self._writers.get(head.writer, (0, now))
        if head.version > latest_version:
            if len(self._writers) > MOST_REMEMBERED:
                self._writers.clear()
            self._writers[head.writer] = head.version, now
            return now

        # A write is at least as old as a later one of its writer. So a leader's node key ends with its lease.
        return now if is_watched else min(now, latest_since)

    def _date(self, key: str, head: Head) -> float:
        """Return when a head was written, by the time in its name and the time stamp of its cell.

        The later one counts: a clock may be wrong, and some file systems never stamp a folder again.
        """
        age_by_name = (time.time_ns() - head.version) / 1e9 - self.files.clock_margin
        if age_by_name <= 0:  # no time stamp could make it older
            return time.monotonic()
        age_by_stamp = self.files.age(self.path_of(key), self.path)
        return time.monotonic() - min(age_by_name, age_by_stamp)

    # --- writing

    def store(self, key: str, base: int, run_id: str, content: bytes) -> str | None:
        """Store a value that is to replace the version ``base``. Return its name; None if a sweep deleted it."""
        value = f"{base}-{secrets.token_hex(4)}"
        folder = self.path_of(key, value)
        self._make_with_parents(folder)
        try:
            if not base:  # a first write needs a draft. It comes before the value: see revoke()
                self.files.make_folder(f"{folder}/cell")
            self.files.write(f"{folder}/value", json.dumps(run_id).encode() + b"\n" + content)
        except OSError as error:
            if error.errno in GONE:
                return None
            with suppress(OSError):  # as on a full disk: leave no partial value behind
                self.discard(key, value)
            raise
        return value

    def _make_with_parents(self, folder: str) -> None:
        self.files.make_root()
        if not self._may_write:
            self.files.check_root_user(self.path)
            self._may_write = True

        for _ in range(ATTEMPTS):  # any node may delete an empty folder
            with ignoring(*GONE):
                return self.files.make_folder(folder)

            # A parent is missing: the user's folder, that of the run, or that of the group.
            self.files.make_root(again=True)
            with ignoring(*GONE):
                self.files.make_folder(self.path)
                self.files.check_owner(self.path)
                self.files.make_folder(os.path.dirname(folder))
            self.files.names(os.path.dirname(folder))  # NFS may still remember that it is missing
        return self.files.make_folder(folder)

    def swap(self, key: str, old: Head | None, value: str, content: bytes, ttl: float) -> Head | None:
        """Make a stored value current, if the head is still ``old``. Return the new head, or None."""
        new = self._next_head(old, value, ttl)
        began = time.monotonic()
        if not self._rename(key, old, new):
            return new if self._has_worked(key, old, new) else None

        now = time.monotonic()
        self.seen[key] = Sighting(head=new, since=now, dated=now, by_writer=True, at=began, content=content)
        return new

    def _next_head(self, old: Head | None, value: str, ttl: float) -> Head:
        old_version = old.version if old else 0
        old_trail = old.trail if old else ()

        # The time of day puts nodes in their order of arrival, and dates the head for new readers.
        version = max(self._version, old_version, time.time_ns()) + 1 + secrets.randbelow(1000)
        self._version = version
        trail = (secrets.token_hex(4), *old_trail)[:TRAIL]
        return Head(version=version, ttl=ttl, writer=self.writer, value=value, trail=trail)

    def _rename(self, key: str, old: Head | None, new: Head) -> bool:
        """Return False if the old head is gone, or if a first write finds a cell: another write has come first."""
        cell = self.path_of(key)
        with ignoring(*GONE, *NOT_EMPTY):
            if old:
                os.rename(f"{cell}/{old}", f"{cell}/{new}")
            else:
                draft = f"{self.path_of(key, new.value)}/cell"
                self.files.make_folder(f"{draft}/{new}")
                os.rename(draft, cell)
            return True
        return False

    def _has_worked(self, key: str, old: Head | None, new: Head) -> bool:
        """NFS repeats a request whose answer was lost, and may report that the second rename has failed."""
        head = self._read_head(key)
        trail = head.trail if head else ()
        if new.trail[0] in trail:
            return True
        if head == old:
            raise OSError(f"it has refused to rename {self.path_of(key)}, although no other node wrote there")

        # Our stamp is missing. That proves a lost race only if the trail reaches back to the time of our write.
        has_all_writes = len(trail) < TRAIL
        has_previous_write = old is not None and old.trail[0] in trail
        if has_all_writes or has_previous_write:
            return False
        raise OSError(f"{TRAIL} other writes have overtaken a write of '{key}'")

    # --- deleting

    def delete(self, key: str, head: Head) -> None:
        """Delete a key, if this is still its head. Its value stays."""
        self._remove_head(f"{self.path_of(key)}/{head}")
        remove_if_empty(self.path_of(key))

    def _remove_head(self, path: str) -> None:
        with ignoring(*GONE):
            with ignoring(*NOT_EMPTY):
                os.rmdir(path)
                return
            self.files.delete_files(path)  # a file manager may have left some
            os.rmdir(path)

    def is_being_written(self, key: str, value: str) -> bool:
        """Return whether a first value still waits for its rename. Its writer may be dead."""
        names = self.files.names(self.path_of(key, value))
        return "cell" in names or "value" not in names

    def revoke(self, key: str, value: str) -> bool:
        """Take the cell from a first value, so that its writer can no longer win. Return whether the value may go.

        The writer may only have paused, and may go on at any moment.
        """
        folder = self.path_of(key, value)
        is_stored = "value" in self.files.names(folder)  # then it has had its cell, and gets no second one
        self._delete_draft(folder)
        if not is_stored:  # the writer may still make a draft, and win with it
            remove_if_empty(folder)
            return False

        # The writer may have put its draft in place just before we took it.
        head = self._read_head(key)
        return not head or head.value != value

    def _delete_draft(self, folder: str) -> None:
        with ignoring(*GONE):  # first: the writer must not put an emptied cell in place
            os.rename(f"{folder}/cell", f"{folder}/unused")
        with ignoring(*GONE):
            for name in os.listdir(f"{folder}/unused"):
                os.rmdir(f"{folder}/unused/{name}")
            os.rmdir(f"{folder}/unused")

    def discard(self, key: str, value: str) -> None:
        """Delete a value that is not current, and cannot become so.

        On NFS 4 this takes minutes if a host that has read it is gone, and locks the file's folder meanwhile. That is
        why each value has a folder of its own.
        """
        folder = self.path_of(key, value)
        with ignoring(*GONE):
            os.unlink(f"{folder}/value")
        if is_first_value(value):
            self._delete_draft(folder)
        remove_if_empty(folder)  # NFS keeps a file that another thread has open; a sweep comes later
