"""Opens a FileStore, for nodes that share a file system with working locks.

Each call of a FileStore locks the file and reads its new entries; so do its constructor and destructor. It waits for
ever for the lock, and for the rest of an entry that was cut short. So we check the file first, in a separate thread.
"""

from __future__ import annotations

import fcntl
import os
import stat
import sys
import tempfile
import threading
import weakref
from collections.abc import Callable
from concurrent import futures
from functools import partial
from time import monotonic
from typing import Any, BinaryIO

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.forks import PerProcess
from rdzv_core.kit.tcp_store import never_destroy
from rdzv_core.text import show

from .client_thread import ClientThread
from .target import without_scheme

_USE_FOLDER = "--rdzv-backend=folder needs no lock, and survives the loss of any node."

_LENGTH_SIZE = 4
"""Bytes of the length before each key and each value in the file."""

_LOCKS_BY_FILE: PerProcess[dict[str, threading.Lock]] = PerProcess(dict)
"""A lock for each path, so that the threads of a process take turns at the file. Otherwise they could deadlock:
FileStore's constructor keeps the GIL while it waits for the file lock, and a thread that holds the file lock for a
check needs the GIL to release it."""


class GuardedStore:
    """A FileStore whose ``compare_set`` ends in time.

    Args:
        path: The file. If empty, a new temporary one, which is enough for one node.
        open_timeout: Seconds to open the file; a new node reads all of it.
        call_timeout: Seconds that a later call may take.

    Attributes:
        store: torch's store.

    Raises:
        RendezvousConnectionError: The file cannot be created, locked, read or written, or it holds something else.
    """

    def __init__(self, path: str, *, open_timeout: float, call_timeout: float) -> None:
        from torch.distributed import FileStore, HashStore

        self._timeout = call_timeout
        path = without_scheme(path) or _temporary_file()
        self._file = _File(path) if path else None
        if self._file is None:
            # No temporary file could be created. Without a path there is only one node, so a store in memory will do.
            self.store = HashStore()
            return

        def open_store() -> Any:
            store = FileStore(path)
            # The destructor could wait for the lock for ever. Skipping it leaks no file: a FileStore keeps none open.
            never_destroy(store)
            return store

        try:
            self.store = self._file.call(open_store, open_timeout)
        except RendezvousConnectionError as error:
            error.permanent = True  # tells the caller not to retry
            raise

    def compare_set(self, key: str, expected: bytes, new: bytes) -> Any:
        """As in torch.

        Raises:
            RendezvousConnectionError: The file stays locked, or cannot be used any more.
        """
        call = partial(self.store.compare_set, key, expected, new)
        if self._file is None:
            return call()
        is_read = expected == new  # such a call cannot change the value; the backend reads in this way
        return self._file.call(call, self._timeout, writes=not is_read)


class _File:
    """The file of a FileStore, and the thread that makes all calls for it. Only this class knows torch's format."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._checked = 0  # so many bytes at the start of the file are known to be whole entries
        self._thread = PerProcess(_start_thread)
        finalizer = weakref.finalize(self, self._thread.get().stop)
        finalizer.atexit = False  # a shutdown at exit still needs the thread

    def call[T](self, function: Callable[[], T], timeout: float, *, writes: bool = False) -> T:
        """Check the file, and then run ``function``, which calls torch. ``writes`` says that it changes the store."""
        deadline = monotonic() + timeout

        def job(_no_client: None) -> T:
            locks = _LOCKS_BY_FILE.get()
            real_path = os.path.realpath(self._path)
            lock = locks.setdefault(real_path, threading.Lock())  # the first call for this file adds the lock
            with lock:
                self._check()
                if monotonic() > deadline:  # the caller has given up, so its write must not happen now
                    raise futures.TimeoutError
                return function()

        try:
            thread = self._thread.get()  # a forked child gets a thread of its own
            return thread.submit(job).result(timeout)
        except futures.TimeoutError:
            raise RendezvousConnectionError(
                f"The file {show(self._path)} did not answer within {timeout:g} s. A node hangs while it has the lock "
                f"or was killed in a write, or the file system hangs. {_USE_FOLDER}",
                maybe_applied=writes,
                backend="c10d",
            ) from None
        except EOFError:  # from _check()
            raise RendezvousConnectionError(
                f"The file {show(self._path)} holds something else, or a store that was cut short because a node was "
                f"killed in a write. It was not changed. Start all nodes with a new file. {_USE_FOLDER}",
                permanent=True,
                backend="c10d",
            ) from None
        except (OSError, RuntimeError, ValueError) as error:
            # Only an OSError has ``strerror``. Of torch's errors, take the first line.
            reason = getattr(error, "strerror", None) or str(error).partition("\n")[0]
            raise RendezvousConnectionError(
                f"Cannot use the file {show(self._path)} as a store: {reason}. With store_type=file the endpoint is "
                "the path of a new or empty file that every node can lock, read and write.",
                maybe_applied=writes,
                backend="c10d",
            ) from error

    def _check(self) -> None:
        """Create the file, or check its new entries: keys and values in turn, each after its length in four bytes.

        Raises:
            EOFError: An entry is not whole.
        """
        with open(self._path, "a+b") as file:  # if this fails, the error says why. FileStore's error would not
            if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                raise ValueError("it is not a regular file")
            fcntl.flock(file, fcntl.LOCK_EX)  # as torch does
            try:
                self._checked = _skip_entries(file, self._checked)
            finally:
                fcntl.flock(file, fcntl.LOCK_UN)  # closing would not unlock it while a forked child has it open


def _start_thread() -> ClientThread:
    """Return a thread for jobs that need neither a client nor a socket."""
    return ClientThread(lambda: (None, None))


def _skip_entries(file: BinaryIO, position: int) -> int:
    """Check the entries from ``position`` on, and return the size of the file."""
    size = file.seek(0, os.SEEK_END)
    while position != size:
        value_position = _skip_field(file, position, size, may_be_empty=False)  # the key
        position = _skip_field(file, value_position, size, may_be_empty=True)
    return size


def _skip_field(file: BinaryIO, position: int, size: int, *, may_be_empty: bool) -> int:
    file.seek(position)
    length = int.from_bytes(file.read(_LENGTH_SIZE), sys.byteorder)
    end = position + _LENGTH_SIZE + length
    if end > size or (length == 0 and not may_be_empty):
        raise EOFError
    return end


def _temporary_file() -> str:
    try:
        handle, path = tempfile.mkstemp(prefix="rdzv-")
    except OSError:
        return ""
    os.close(handle)
    return path
