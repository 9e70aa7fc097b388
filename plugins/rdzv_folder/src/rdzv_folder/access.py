"""Gives file operations a timeout, and turns their errors into ours.

A file operation may block for ever, so each runs in a thread while its caller waits.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from functools import partial
from time import monotonic

from rdzv_core import RendezvousConnectionError
from rdzv_core.kit.patience import Patience

from .cells import Cells
from .diagnostics import UNTESTED, describe_mount
from .files import Files, UnfitFolderError
from .names import run_name
from .options import CEPH_READ_TIMEOUT, READ_TIMEOUT
from .threads import Threads

logger = logging.getLogger("rdzv_core.folder")

THREADS = 12
AT_ONCE = 4
"""Calls of one :meth:`Access.map`. Threads must be left for the keep-alive."""

_DENIED = "permission denied. This user must be allowed to write there, and no other user may have the same run id"
CAUSES = {
    errno.ENOSPC: "the disk is full, or has no free inodes. Free some space",
    errno.EDQUOT: "the disk quota for bytes or files is used up. Free some space",
    errno.EROFS: "it is mounted read-only on this node. Choose a folder that all nodes can write to",
    errno.EACCES: _DENIED,
    errno.EPERM: _DENIED,
    errno.ENOTDIR: "a part of the path is a file, not a folder. Choose another path",
    errno.ENAMETOOLONG: "a name is too long for this file system. Choose another path",
    errno.ELOOP: "the path has a loop of symbolic links. Choose another path",
}
"""Errors that a retry does not cure, with their texts. They are reported as ``permanent``, which ends a join at once.
A node that has written before still retries, because its job may be running."""


class Access:
    """Runs the file operations of one process in the folder of a run. A ``timeout`` of None means the default.

    With a ``lender``, it uses the threads of that other run, and what that run knows of the user's folder.
    """

    def __init__(self, root: str, run_id: str, timeout: float | None, lender: Access | None = None) -> None:
        self.cells: Cells = Cells(lender.cells.files if lender else Files(root), run_name(run_id))
        self.patience = Patience(READ_TIMEOUT if timeout is None else timeout)
        self._has_default_timeout = timeout is None
        self._run_id = run_id
        self._owns_threads = lender is None
        self._threads: Threads = lender._threads if lender else Threads(THREADS)
        self._cleaner = Threads(1)  # deletions can take minutes, and must not hold up the other calls
        self._last_cleaning: Future[None] | None = None
        self._is_checked = False
        self._has_written = False

    @property
    def timeout(self) -> float:
        """Seconds for one call, unless calls were late recently."""
        return self.patience.timeout

    def call[T](self, call: Callable[[], T], *, writes: bool = False) -> T:
        """Run ``call`` in a thread, and return its result. ``writes`` says that it may change a key.

        Raises:
            RendezvousConnectionError: They failed, or did not end in time.
        """
        result = self._result(self._submit(call), writes=writes)
        if writes and not self._has_written:
            # Warn of an untested file system at the first write. A command that only reads needs no warning.
            self._has_written = True
            files = self.cells.files
            if not files.mount.is_tested:
                logger.warning("run '%s': %s %s", self._run_id, describe_mount(files.root, files.mount), UNTESTED)
        return result

    def map[A, T](self, read: Callable[[A], T], items: Sequence[A]) -> Iterator[T]:
        """Like :meth:`call` for each item, with several at once."""
        for start in range(0, len(items), AT_ONCE):
            batch = items[start : start + AT_ONCE]
            futures = [self._submit(partial(read, item)) for item in batch]
            yield from map(self._result, futures)

    def clean(self, call: Callable[[], None]) -> None:
        """Delete files in the background. If that fails, a later sweep deletes them."""
        self._last_cleaning = self._cleaner.submit(call)

    def await_cleaning(self, seconds: float) -> None:
        """Wait for all calls of :meth:`clean`, unless they take too long."""
        if self._last_cleaning is not None:  # one thread makes them in order
            wait([self._last_cleaning], seconds)

    def close(self) -> None:
        """Let the threads end."""
        if self._owns_threads:
            self._threads.close()
        self._cleaner.close()

    def _submit[T](self, call: Callable[[], T]) -> Future[T]:
        def checked() -> T:
            try:
                if not self._is_checked:  # the first call checks the folder. That can block too, so the thread does it
                    self._check()
                return call()
            except PermissionError as error:
                # If the folder of another user is the cause, say so. A retry does not help then.
                if cause := self.cells.files.explain_denial(self.cells.path):
                    raise UnfitFolderError(cause) from error
                raise

        return self._threads.submit(checked)

    def _check(self) -> None:
        files = self.cells.files
        if not files.is_checked:
            files.check()
        if self._has_default_timeout and files.mount.is_ceph:
            self.patience.timeout = CEPH_READ_TIMEOUT
        files.check_owner(self.cells.path)
        self._is_checked = True

    def _result[T](self, future: Future[T], *, writes: bool = False) -> T:
        try:
            if not self._ends_in_time(future):
                future.cancel()
                raise TimeoutError(f"no answer within {self.timeout:g} s. Check the file server, or raise read_timeout")
            return future.result()
        except OSError as error:
            cause = CAUSES.get(error.errno or 0)  # errors that we raise ourselves have no errno
            raise RendezvousConnectionError(
                f"Cannot use the folder {self.cells.files.root}: {cause or error.strerror or error}.",
                maybe_applied=writes,  # a write may have taken effect in spite of the error, or may still do so
                permanent=bool(cause) or isinstance(error, UnfitFolderError),  # a retry cures neither
                run_id=self._run_id,
                backend="folder",
            ) from error

    def _ends_in_time[T](self, future: Future[T]) -> bool:
        timeout_at_start = self.timeout
        if self.patience.wait_for(future, monotonic() + timeout_at_start):
            return True

        # The first call runs _check(), which may have increased the timeout meanwhile. Wait for the difference.
        extra_time = self.timeout - timeout_at_start
        ended = wait([future], extra_time).done
        return bool(ended)
