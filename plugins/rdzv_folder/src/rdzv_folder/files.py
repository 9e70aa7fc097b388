"""File operations that the caches of NFS do not mislead. Each may block for ever.

The *user's folder*, or ``root``, is the endpoint, and has one folder for each run. Until its first write, a client only
looks, as ``rdzv show`` does. A *team's folder* has the setgid bit and is writable for its group, whose members may then
change each other's runs.
"""

from __future__ import annotations

import errno
import math
import os
import pwd
import stat
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from shlex import quote
from typing import NamedTuple

from .mounts import Mount, find_mount

GONE = errno.ENOENT, errno.ESTALE
NOT_EMPTY = errno.ENOTEMPTY, errno.EEXIST
READ_ONLY = errno.EACCES, errno.EPERM, errno.EROFS

TEAM = stat.S_ISGID | stat.S_IWGRP
"""The mode bits of a folder that belongs to a team."""

TICK = 1.0
"""Seconds in which a file server may give two changes the same time stamp."""

CLOCK_SKEW = 300.0
"""Seconds by which the clocks of two nodes may differ, where nodes and not the server set the time stamps."""

ATTEMPTS = 8
"""How often a step is tried that another node can spoil."""

LARGEST = 16 * 2**20
"""Bytes of one file."""

MOST_REMEMBERED = 10_000
"""Entries of a cache. A larger one starts anew."""


class UnfitFolderError(OSError):
    """Nodes cannot meet in this folder, and a retry does not help."""


class ignoring:
    """Like ``suppress``, for numbers of ``errno``."""

    def __init__(self, *numbers: int) -> None:
        self._numbers = numbers

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        return isinstance(error, OSError) and error.errno in self._numbers


def remove_if_empty(path: str) -> bool:
    """Delete a folder, if this user may. Return False if it has entries."""
    with ignoring(*NOT_EMPTY):
        with ignoring(*GONE, *READ_ONLY, errno.ENOTDIR):
            os.rmdir(path)
        return True
    return False


class _Listing(NamedTuple):
    """What is known of the last listing of a folder on NFS."""

    stamp: tuple[int, int]
    """The folder's inode and time stamp."""
    since: float
    """When that stamp was first seen."""
    is_final: bool
    """The listing was made after the stamp's tick, so any later change gives a new stamp."""


class Files:
    """The files below ``root``, the user's folder. All paths are full paths."""

    def __init__(self, root: str) -> None:
        self.root = root
        self.mount = Mount()
        """The file system of the user's folder: its type and options. Known after :meth:`check`."""
        self.is_checked = False
        self.is_writer = False
        """The backend sets this before its first write. Until then, reads change nothing in the folder."""
        self._device: int | None = None
        """The device of the user's folder, once that was seen."""
        self._folder_mode = stat.S_IRWXU
        """The permissions of new folders: for this user, and for the group as far as the user's folder grants them."""
        self._listed: dict[str, _Listing] = {}
        self._watched: dict[str, float] = {}
        """By path: when :meth:`watch` was first called."""
        self._clock = -math.inf, 0.0
        """When the file system's clock was last read, by the monotonic clock (-inf if never), and what it showed."""

    def check(self) -> None:
        """Look at the user's folder, before any other call."""
        with suppress(OSError), _opened(self.root):
            pass  # makes autofs mount it
        self.mount = find_mount(self.root)
        if self.mount.defect:
            raise UnfitFolderError(self.mount.defect)
        with ignoring(*GONE):  # the first write creates the folder
            self._note_root()
        self.is_checked = True

    def _note_root(self) -> None:
        """Note the device of the user's folder, and the permissions that new folders take from it."""
        found = os.stat(self.root)
        mode = stat.S_IRWXU
        # Pass on the group's permissions only with the setgid bit. Without that bit, new files would belong to the
        # primary group of whoever writes them, and not to the folder's group.
        if found.st_mode & stat.S_ISGID:
            mode |= found.st_mode & (stat.S_ISGID | stat.S_IRWXG)
        self._folder_mode = mode
        self._device = found.st_dev

    def _refuse_if_unmounted(self) -> None:
        """Raise if the user's folder is missing because of an unmount. A new one would be on this node's own disk."""
        parent = os.path.dirname(self.root)
        with ignoring(*GONE):
            # All is well if the folder was never seen, or if its parent is still on the device that the folder was on.
            if self._device is None or self._device == os.stat(parent).st_dev:
                return
        advice = f"Mount it again; if it was deleted, run `mkdir -p {quote(self.root)}`"
        raise FileNotFoundError(errno.ENOENT, f"it was unmounted, or deleted with its parent. {advice}")

    def check_owner(self, path: str) -> None:
        """Refuse what another user may have put in the place of a run's folder."""
        with ignoring(*GONE):
            found = os.lstat(path)
            if stat.S_ISLNK(found.st_mode):
                raise UnfitFolderError(f"{path} is a symbolic link. Delete it, or use another run id")
            if found.st_uid == os.geteuid():
                return

            # The folder belongs to another user, as is normal in a team. But in a public folder such as /tmp, which is
            # sticky, a stranger can prepare a run for us. Such a run lets more people write than our own folders do.
            write_bits = found.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
            extra_write_bits = write_bits & ~self._folder_mode
            if not extra_write_bits:
                return
            is_root_sticky = os.stat(self.root).st_mode & stat.S_ISVTX
            if is_root_sticky:
                raise UnfitFolderError(f"{path} belongs to another user. Use another run id")

    def is_ours(self, path: str, own: str) -> bool:
        """Return whether a folder belongs to the owner of ``own``, or to a group that may change all runs."""
        return bool(self._folder_mode & stat.S_IWGRP) or os.lstat(path).st_uid == os.stat(own).st_uid

    def check_root_user(self, path: str) -> None:
        """Keep the superuser from writing into the run of another user, whose nodes could not read the new files."""
        if os.geteuid() != 0:
            return

        with ignoring(*GONE):  # a run without a folder has no owner yet
            owner = os.stat(path).st_uid
            if owner == 0:
                return
            # A file server may map the superuser to another id. So create a folder, and see whom that belongs to.
            with tempfile.TemporaryDirectory(prefix=".", dir=path) as own:
                if not self.is_ours(path, own):
                    raise UnfitFolderError(
                        f"{path} belongs to the user {owner}, who cannot read what root writes. Run this as that user"
                    )

    def explain_denial(self, run: str) -> str | None:
        """Explain a PermissionError, if another user's folder is its cause: ``self.root``, or the folder ``run``."""
        for path in (self.root, run):
            with suppress(OSError):
                owner = os.stat(path).st_uid
                if owner == os.geteuid():
                    continue
                if os.access(path, os.R_OK | os.W_OK | os.X_OK, effective_ids=True):  # its owner lets us use it
                    continue

                if path == run:
                    advice = "Use another run id"
                else:
                    advice = f"Use another folder, or ask them to share it with its group: `chmod g+rwxs {quote(path)}`"
                return f"permission denied. {path} belongs to the user {_user_name(owner)}. {advice}"
        return None

    def names(self, path: str) -> list[str]:
        """List a folder as it is now. One that does not exist is empty, and so is a stray file.

        NFS may remember that a folder was missing after it has been created. So "missing" is checked against the
        parent's listing, and the folder is tried again if that has it.
        """
        parent, name = os.path.split(path)
        for attempt in range(ATTEMPTS):
            try:
                with ignoring(*GONE):
                    return self._list(path)
            except NotADirectoryError:
                # The path, or a part of it, is a file. A stray file below the user's folder counts as an empty folder.
                # But if the user's folder itself is a file, the endpoint is wrong.
                is_below_root = len(path) > len(self.root)
                if not is_below_root:
                    raise
                self.names(parent)  # goes up the path, and raises if the file is the user's folder
                return []

            # The folder seems to be missing. That may be a cached answer, so only its parent's listing counts.
            if name not in self.names(parent):
                if path == self.root:
                    self._refuse_if_unmounted()
                return []

            # The parent lists the folder, so "missing" was a cached answer. NFS keeps that answer until the parent has
            # a new time stamp, so touch the parent. A client that has not written yet avoids changes: it touches the
            # parent only on NFS, and only after its second attempt has failed too.
            has_failed_twice_on_nfs = self.mount.is_nfs and attempt > 0
            if self.is_writer or has_failed_twice_on_nfs:
                with suppress(OSError):
                    os.utime(parent)
        return self._list(path)  # the last attempt raises its error

    def _list(self, path: str) -> list[str]:
        """List a folder. On NFS, bypass the cached listing if that may be out of date."""
        if not self.mount.is_nfs:
            return os.listdir(path)

        with _opened(path) as folder:
            found = os.fstat(folder)
            now = time.monotonic()
            stamp = found.st_ino, found.st_ctime_ns
            last = self._listed.get(path)
            if last is None or last.stamp != stamp:
                last = _Listing(stamp, since=now, is_final=False)

            # NFS reuses its cached listing while the folder's time stamp is the same. But a second change within one
            # TICK may leave the stamp as it is. So drop the cache until a listing was made after that tick.
            if not last.is_final:
                os.posix_fadvise(folder, 0, 0, os.POSIX_FADV_DONTNEED)  # offset 0 and length 0 mean all of it
            names = os.listdir(folder)

        if len(self._listed) > MOST_REMEMBERED:
            self._listed.clear()
        is_tick_over = now - last.since > TICK
        self._listed[path] = _Listing(stamp, last.since, is_final=is_tick_over)
        return names

    def watch(self, path: str) -> float:
        """Return the seconds since the first call with this path, which notes the time."""
        if len(self._watched) > MOST_REMEMBERED:
            self._watched.clear()
        now = time.monotonic()
        return now - self._watched.setdefault(path, now)

    @property
    def _stamps_by_one_clock(self) -> bool:
        """Whether one machine sets all time stamps. On other file systems, each node may use its own clock."""
        return self.mount.is_local or self.mount.is_nfs

    @property
    def clock_margin(self) -> float:
        """Seconds by which a time in the folder must be in the past to count."""
        return TICK if self._stamps_by_one_clock else CLOCK_SKEW

    def age(self, path: str, clock_folder: str) -> float:
        """Return the seconds since a folder changed, by its time stamp. A writer may touch ``clock_folder``."""
        now = self._read_clock(clock_folder) - self.clock_margin
        with ignoring(*GONE), _opened(path) as folder:
            return max(0.0, now - os.fstat(folder).st_mtime)
        return 0.0

    def _read_clock(self, clock_folder: str) -> float:
        """Return the file system's time, or this host's time if the file system's cannot be read.

        Reading it means touching ``clock_folder``, which only a writer may do.
        """
        if not self.is_writer:  # a client that has not written deletes nothing, so a wrong clock harms no other
            return time.time()
        if not self._stamps_by_one_clock:  # each node may stamp by its own clock; age() allows for the difference
            return time.time()

        try:
            read_at, _ = self._clock
            if time.monotonic() - read_at > TICK:  # a reading is reused for one tick
                os.utime(clock_folder)  # the file server stamps it with its own time
                self._clock = time.monotonic(), os.stat(clock_folder).st_mtime
        except OSError:
            # The folder cannot be touched, so use this host's clock. That may be ahead of the server's, for which age()
            # does not allow here. A writer acts on what it takes for expired, so go back: nothing must look too old.
            return time.time() - CLOCK_SKEW

        _, server_time = self._clock
        return server_time

    def make_root(self, *, again: bool = False) -> None:
        """Create the user's folder. Its parent is not created: a missing parent may be a missing mount.

        Once the folder was seen, it is taken to exist. With ``again``, it is checked, and created anew if it is gone.
        """
        was_seen = self._device is not None
        if was_seen and not again:
            return
        if was_seen and os.path.isdir(self.root):
            return

        self._refuse_if_unmounted()
        parent = os.path.dirname(self.root)
        try:
            # In a team's folder that is not sticky, the group could replace the new folder anyway. So the group gets
            # access to it too, as far as the umask allows.
            parent_mode = os.stat(parent).st_mode
            is_sticky = bool(parent_mode & stat.S_ISVTX)
            has_team_bits = (parent_mode & TEAM) == TEAM
            mode = stat.S_IRWXU
            if has_team_bits and not is_sticky:
                mode |= stat.S_IRWXG
            with suppress(FileExistsError):
                os.mkdir(self.root, mode)
        except FileNotFoundError:
            raise UnfitFolderError(f"{parent} does not exist. Create it, or mount it on this node") from None

        self.names(self.root)  # names() makes NFS forget that the folder was missing
        self._note_root()

    def make_folder(self, path: str) -> None:
        """Create a folder, unless it exists."""
        with suppress(FileExistsError):
            os.mkdir(path, self._folder_mode)
            if self._folder_mode & stat.S_IRWXG:
                os.chmod(path, self._folder_mode)  # the umask may have removed the group's permissions

    def write(self, path: str, content: bytes) -> None:
        """Write a file, and flush it to the server, so that it survives a crash of this host."""
        if len(content) > LARGEST:
            raise OSError(errno.EFBIG, f"a value of {len(content)} bytes is larger than {LARGEST}")

        mode = self._folder_mode & 0o660  # the permissions of a folder, without the execute and setgid bits
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, mode)
        with open(descriptor, "wb") as file:
            if mode & stat.S_IRWXG:
                os.fchmod(file.fileno(), mode)  # the umask may have removed the group's permissions
            file.write(content)
            file.flush()
            os.fsync(file.fileno())

    def delete_files(self, path: str) -> None:
        """Delete the files in a folder, but not its subfolders. We put no files there, but a file manager may."""
        with _opened(path) as folder:
            # If a symbolic link below the user's folder has led elsewhere, the files are somebody else's and must stay.
            opened_path = os.readlink(f"/proc/self/fd/{folder}")
            expected_path = os.path.realpath(self.root) + path.removeprefix(self.root)
            if opened_path != expected_path:
                return

            for name in os.listdir(folder):
                with ignoring(*GONE, errno.EISDIR):
                    os.unlink(name, dir_fd=folder)

    def read(self, path: str) -> bytes | None:
        """Read a file; None if it does not exist."""
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK  # a link or a pipe may be in its place
        with ignoring(*GONE), open(os.open(path, flags), "rb") as file:
            return file.read(min(LARGEST, os.fstat(file.fileno()).st_size))
        return None


def _user_name(uid: int) -> str:
    with suppress(KeyError):
        return pwd.getpwuid(uid).pw_name
    return str(uid)


@contextmanager
def _opened(path: str) -> Iterator[int]:
    """Unlike ``stat``, ``open`` makes NFS ask the server."""
    folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        yield folder
    finally:
        os.close(folder)
