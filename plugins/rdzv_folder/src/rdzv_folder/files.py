"""File operations that the caches of NFS do not mislead. Each may block for ever."""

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


class Files:
    """The files below ``root``, the user's folder. All paths are full paths."""

    def __init__(self, root: str) -> None:
        self.root = root
        self.mount = Mount()
        """Known after :meth:`check`."""
        self.is_writer = False
        """Until this is set, reads change nothing in the folder."""
        self._device: int | None = None
        """The device of the user's folder, once that was seen."""
        self._mode = stat.S_IRWXU
        self._listed: dict[str, tuple[tuple[int, int], float, bool]] = {}
        """By folder: its inode and time stamp, when these were first seen, and whether the cached listing is final."""
        self._watched: dict[str, float] = {}
        """By path: when :meth:`watch` was first called."""
        self._clock = -math.inf, 0.0
        """A time of the monotonic clock, and the file system's time then."""

    def check(self) -> None:
        """Look at the user's folder, before any other call."""
        with suppress(OSError), _opened(self.root):
            pass  # makes autofs mount it
        self.mount = find_mount(self.root)
        if self.mount.defect:
            raise UnfitFolderError(self.mount.defect)
        with ignoring(*GONE):
            self._take_rights()

    def _take_rights(self) -> None:
        found = os.stat(self.root)
        has_group = found.st_mode & stat.S_ISGID  # without it, files would belong to whichever group the user has
        self._mode = stat.S_IRWXU | (found.st_mode & (stat.S_ISGID | stat.S_IRWXG) if has_group else 0)
        self._device = found.st_dev

    def _check_mounted(self) -> None:
        """The user's folder is gone. After an unmount, a new one would be on this node's own disk."""
        parent = os.path.dirname(self.root)
        with ignoring(*GONE):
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
            if found.st_uid != os.geteuid() and found.st_mode & ~self._mode & (stat.S_IWGRP | stat.S_IWOTH):
                mode = os.stat(self.root).st_mode
                if mode & stat.S_ISVTX:
                    raise UnfitFolderError(f"{path} belongs to another user. Use another run id")

    def is_ours(self, path: str, own: str) -> bool:
        """Return whether a folder belongs to the owner of ``own``, or to a group that may change all runs."""
        return bool(self._mode & stat.S_IWGRP) or os.lstat(path).st_uid == os.stat(own).st_uid

    def check_root_user(self, path: str) -> None:
        """Keep root from writing into the run of a user, whose nodes could not read what it writes."""
        with ignoring(*GONE):
            if os.geteuid() or not (owner := os.stat(path).st_uid):
                return
            with tempfile.TemporaryDirectory(prefix=".", dir=path) as own:  # a file server may give root another id
                if not self.is_ours(path, own):
                    raise UnfitFolderError(
                        f"{path} belongs to the user {owner}, who cannot read what root writes. Run this as that user"
                    )

    def explain_denial(self, run: str) -> str | None:
        """Say whose folder keeps this user out, if that is ``root`` or the folder of the run."""
        for path in (self.root, run):
            with suppress(OSError):
                owner = os.stat(path).st_uid
                if owner != os.geteuid() and not os.access(path, os.R_OK | os.W_OK | os.X_OK, effective_ids=True):
                    share = f"Use another folder, or ask them to share it with its group: `chmod g+rwxs {quote(path)}`"
                    advice = "Use another run id" if path == run else share
                    return f"permission denied. {path} belongs to the user {_user_name(owner)}. {advice}"
        return None

    def names(self, path: str) -> list[str]:
        """List a folder as it is now. One that does not exist is empty, and so is a stray file."""
        parent, name = os.path.split(path)
        for attempt in range(ATTEMPTS):
            try:
                with ignoring(*GONE):
                    return self._list(path)
            except NotADirectoryError:
                if len(path) <= len(self.root):
                    raise
                self.names(parent)  # the user's folder may be the file
                return []
            if name not in self.names(parent):
                if path == self.root:
                    self._check_mounted()
                return []
            if self.is_writer or (self.mount.is_nfs and attempt):
                with suppress(OSError):
                    os.utime(parent)  # NFS remembers that a name is missing, until the folder above has a new stamp
        return self._list(path)

    def _list(self, path: str) -> list[str]:
        if not self.mount.is_nfs:
            return os.listdir(path)
        with _opened(path) as folder:
            # NFS keeps a listing while the time stamp is the same. It can miss a second change within one tick.
            found, now = os.fstat(folder), time.monotonic()
            stamp = found.st_ino, found.st_ctime_ns
            known = self._listed.get(path)
            since, is_final = known[1:] if known and known[0] == stamp else (now, False)
            if not is_final:
                os.posix_fadvise(folder, 0, 0, os.POSIX_FADV_DONTNEED)
            names = os.listdir(folder)
        if len(self._listed) > MOST_REMEMBERED:
            self._listed.clear()
        self._listed[path] = stamp, since, now - since > TICK
        return names

    def watch(self, path: str) -> float:
        """Return the seconds since the first call with this path."""
        if len(self._watched) > MOST_REMEMBERED:
            self._watched.clear()
        now = time.monotonic()
        return now - self._watched.setdefault(path, now)

    @property
    def _has_one_clock(self) -> bool:
        return self.mount.is_local or self.mount.is_nfs

    @property
    def clock_margin(self) -> float:
        """Seconds by which a time in the folder must be in the past to count."""
        return TICK if self._has_one_clock else CLOCK_SKEW

    def age(self, path: str, probe: str) -> float:
        """Return the seconds since a folder changed, by its time stamp. A writer may touch the folder ``probe``."""
        now = self._read_clock(probe) - self.clock_margin
        with ignoring(*GONE), _opened(path) as folder:
            return max(0.0, now - os.fstat(folder).st_mtime)
        return 0.0

    def _read_clock(self, probe: str) -> float:
        """Return the file system's time, if this client can read it; otherwise its own."""
        if self.is_writer and self._has_one_clock:
            with suppress(OSError):
                if time.monotonic() - self._clock[0] > TICK:
                    os.utime(probe)
                    self._clock = time.monotonic(), os.stat(probe).st_mtime
                return self._clock[1]
            return time.time() - CLOCK_SKEW  # it may not touch the folder, and its own clock may be wrong
        return time.time()

    def make_root(self, *, again: bool = False) -> None:
        """Create the user's folder; if it was seen, only with ``again``. Its parent must exist: it may be a mount."""
        if self._device is not None and (not again or os.path.isdir(self.root)):
            return
        self._check_mounted()
        parent = os.path.dirname(self.root)
        try:
            # A group that may replace this folder gains little if it may also write there. The umask decides.
            is_for_team = os.stat(parent).st_mode & (TEAM | stat.S_ISVTX) == TEAM
            with suppress(FileExistsError):
                os.mkdir(self.root, stat.S_IRWXU | (stat.S_IRWXG if is_for_team else 0))
        except FileNotFoundError:
            raise UnfitFolderError(f"{parent} does not exist. Create it, or mount it on this node") from None
        self.names(self.root)  # NFS may still remember that it is missing
        self._take_rights()

    def make_folder(self, path: str) -> None:
        """Create a folder, unless it exists."""
        with suppress(FileExistsError):
            os.mkdir(path, self._mode)
            if self._mode & stat.S_IRWXG:
                os.chmod(path, self._mode)  # against the umask

    def write(self, path: str, content: bytes) -> None:
        """Write a file that outlives this host."""
        if len(content) > LARGEST:
            raise OSError(errno.EFBIG, f"a value of {len(content)} bytes is larger than {LARGEST}")
        mode = self._mode & 0o660
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, mode), "wb") as file:
            if mode & stat.S_IRWXG:
                os.fchmod(file.fileno(), mode)
            file.write(content)
            file.flush()
            os.fsync(file.fileno())

    def delete_files(self, path: str) -> None:
        """Delete the files in a folder that only has folders of ours. A file manager may have left some."""
        with _opened(path) as folder:
            if os.readlink(f"/proc/self/fd/{folder}") == os.path.realpath(self.root) + path.removeprefix(self.root):
                for name in os.listdir(folder):  # no link has led here
                    with ignoring(*GONE, errno.EISDIR):
                        os.unlink(name, dir_fd=folder)

    def read(self, path: str) -> bytes | None:
        """Read a file; None if it does not exist."""
        with ignoring(*GONE), open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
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
