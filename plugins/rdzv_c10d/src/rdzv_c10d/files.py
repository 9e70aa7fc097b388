"""Opens a FileStore, for nodes that share a file system with working locks."""

from __future__ import annotations

import fcntl
import os
import stat
import sys
import tempfile
from typing import Any

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.text import show

from .target import without_scheme


def open_file_store(path: str) -> Any:
    """Open a FileStore. Without a path it gets a new temporary file, which is enough for one node.

    Raises:
        RendezvousConnectionError: The file cannot be created, read or written, or it holds something else.
    """
    from torch.distributed import FileStore, HashStore

    path = without_scheme(path)
    if not path:
        try:
            handle, path = tempfile.mkstemp(prefix="rdzv-")
        except OSError:  # no folder is writable, and nobody else would open the file
            return HashStore()
        os.close(handle)
    try:
        _check_file(path)
        return FileStore(path)
    except (OSError, RuntimeError, ValueError) as error:
        reason = getattr(error, "strerror", None) or str(error).partition("\n")[0]
        raise RendezvousConnectionError(
            f"Cannot use the file {show(path)} as a store: {reason}. With store_type=file the endpoint is the path "
            "of a new or empty file that every node can read and write.",
            permanent=True,
            backend="c10d",
        ) from error


def _check_file(path: str) -> None:
    """Create the file, or check that it is a FileStore: keys and values in turn, each after its length in four bytes.

    torch would take any four bytes as a length, reserve that much memory, and wait for the rest for ever.
    """
    with open(path, "a+b") as file:  # fails with the reason, which FileStore does not give
        if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            raise ValueError("it is not a regular file")
        fcntl.flock(file, fcntl.LOCK_SH)  # torch writes under this lock
        size, position = file.seek(0, os.SEEK_END), 0
        while position < size:
            for shortest in (1, 0):  # a key, and its value
                file.seek(position)
                length = int.from_bytes(file.read(4), sys.byteorder)
                position += 4 + length
                if length < shortest or position > size:
                    raise ValueError("it holds something else, or a store that was cut short. It was not changed")
