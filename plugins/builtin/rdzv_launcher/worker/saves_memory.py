"""The memory in which rank 0 and its launcher tell each other what the job has saved.

It has two slots, and each has one writer. The launcher writes what earlier rounds have saved, and rank 0 writes the
saves of this round. A slot holds a JSON object, padded with zeros.
"""

from __future__ import annotations

import json
import mmap
import os
import struct
from contextlib import suppress
from dataclasses import fields

from rdzv_core.api import SavedWork
from rdzv_launcher.worker.board import find_memory, share_memory

VARIABLE = "RDZV_WORKER_SAVES"
"""Tells the workers where the memory is, as the board's variable does."""

# The layout, in bytes. The header has a deadline and the node's address. The two slots and a path follow.
_HEADER = struct.Struct("d256s")
_DEADLINE = struct.Struct("d")
_SLOT_SIZE = 1024
_EARLIER = slice(_SLOT_SIZE, 2 * _SLOT_SIZE)
_CURRENT = slice(2 * _SLOT_SIZE, 3 * _SLOT_SIZE)
_DIRECTORY = slice(3 * _SLOT_SIZE, 7 * _SLOT_SIZE)

_FIELDS = [field.name for field in fields(SavedWork)]


class SavesMemory:
    """The shared memory."""

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory

    @property
    def address(self) -> str:
        """The address by which logs and ``rdzv show`` name this node."""
        _, padded = _HEADER.unpack_from(self._memory)
        return bytes(padded).rstrip(b"\0").decode(errors="ignore")

    @property
    def awaited_until(self) -> float:
        """Until which ``time.monotonic()`` rank 0 may wait for :meth:`read_earlier`; 0 once that has its value."""
        return float(_DEADLINE.unpack_from(self._memory)[0])

    @property
    def directory(self) -> str:
        """The launcher's working directory, which a script may have left; empty if it is unknown."""
        return os.fsdecode(self._memory[_DIRECTORY].rstrip(b"\0"))

    def read_earlier(self) -> SavedWork | None:
        """Return what earlier rounds have saved; None if the launcher does not know that, or not yet."""
        return None if self.awaited_until else self._read(_EARLIER)

    def write_earlier(self, work: SavedWork | None) -> None:
        """In the launcher, once. The deadline is cleared last, which shows that the slot is complete."""
        if work is not None:
            self._write(_EARLIER, work)
        _DEADLINE.pack_into(self._memory, 0, 0.0)

    def read_current(self) -> SavedWork | None:
        """Return what rank 0 has written; None before it has begun a training."""
        return self._read(_CURRENT)

    def write_current(self, work: SavedWork) -> None:
        """In rank 0."""
        self._write(_CURRENT, work)

    def _read(self, slot: slice) -> SavedWork | None:
        with suppress(ValueError, TypeError, KeyError):  # the slot is empty, or its writer is at work
            values = json.loads(self._memory[slot].rstrip(b"\0"))
            return SavedWork(**{name: values[name] for name in _FIELDS})
        return None

    def _write(self, slot: slice, work: SavedWork) -> None:
        data = json.dumps({name: getattr(work, name) for name in _FIELDS}).encode()
        self._memory[slot] = data[:_SLOT_SIZE].ljust(_SLOT_SIZE, b"\0")


class LauncherSaves(SavesMemory):
    """New memory, which the workers that this process starts next will find.

    Raises:
        OSError: The system has no shared memory to give.
    """

    def __init__(self, run_id: str) -> None:
        self._descriptor = share_memory(VARIABLE, run_id, _DIRECTORY.stop)
        super().__init__(mmap.mmap(self._descriptor, 0))

        size = _DIRECTORY.stop - _DIRECTORY.start
        with suppress(OSError):  # the directory has been deleted
            self._memory[_DIRECTORY] = os.getcwdb()[:size].ljust(size, b"\0")

    def write_header(self, address: str, awaited_until: float) -> None:
        """Call this before the workers start, and before :meth:`write_earlier`."""
        _HEADER.pack_into(self._memory, 0, awaited_until, address.encode(errors="ignore"))

    def close(self) -> None:
        """Let no more workers find it. It can still be read and written."""
        os.environ.pop(VARIABLE, None)
        os.close(self._descriptor)


def find_saves() -> SavesMemory | None:
    """Open the memory of this worker's launcher; None unless a launcher of ours has started this process as rank 0."""
    if os.environ.get("RANK") != "0":  # without a process group, each worker may take itself for rank 0
        return None
    memory = find_memory(VARIABLE)
    return None if memory is None else SavesMemory(memory)
