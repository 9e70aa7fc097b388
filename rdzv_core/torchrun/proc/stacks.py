"""Gets the Python stacks of stalled workers, and finds in them where each one is."""

from __future__ import annotations

import linecache
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import PurePath
from typing import NamedTuple

from rdzv_core.dynamic.door import Place
from rdzv_core.worker.evidence import request_stacks

PATIENCE = 1.0
"""Seconds for all workers to write their stacks. One that is stopped never does."""

_FRAME = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)
_PYTHON = re.compile(r"^<|/lib(64)?/python3[^/]*/(?!(site|dist)-packages/)")
_PACKAGE = re.compile(r"/((site|dist)-packages|torch|rdzv_core)/")
_HELPER = re.compile(r"_[^_]")

# With NCCL a collective returns at once, and the worker waits where it next needs a result of the GPU.
_WAITING_FILE = re.compile(r"/torch/(distributed/|nn/parallel/|autograd/|cuda/|accelerator/|_tensor|_ops\.py)")
_WAITING_LINE = re.compile(r"\.(item|cpu|cuda|to|tolist|copy_|wait|synchronize)\(|\bdevice=|\b(float|int|bool)\(")


class _Frame(NamedTuple):
    file: str
    line: str
    function: str


def collect(pids: Mapping[int, int]) -> dict[int, str]:
    """Return the stacks of these processes by rank, as ``faulthandler`` writes them; empty for one that gives none."""
    files = {rank: file for rank, pid in pids.items() if (file := request_stacks(pid))}
    stacks, deadline = dict.fromkeys(pids, ""), time.monotonic() + PATIENCE
    while files and time.monotonic() < deadline:
        time.sleep(0.1)
        before = stacks.copy()
        for rank, file in files.items():
            with suppress(OSError):
                stacks[rank] = file.read_text(errors="replace")
        if stacks == before and all(stacks[rank] for rank in files):
            break
    return stacks


def place_of(rank: int, stacks: str) -> Place:
    """Name the innermost public function of the main thread, and the program's own line that has led there."""
    main_thread = stacks.rpartition("(most recent call first):")[2]
    frames = [_Frame(*found) for found in _FRAME.findall(main_thread)]
    if not frames:
        return Place(rank=rank)
    innermost = frames[0]
    frames = [frame for frame in frames if not _PYTHON.search(frame.file)] or frames
    own = next((frame for frame in frames if not _PACKAGE.search(frame.file)), None)
    named = next((frame for frame in frames if frame is own or not _HELPER.match(frame.function)), innermost)
    file, line, _ = own or named
    source = linecache.getline(innermost.file, int(innermost.line))
    waits = _WAITING_FILE.search(innermost.file) or _WAITING_LINE.search(source)
    return Place(rank=rank, where=f"{named.function} ({PurePath(file).name}:{line})", waits=bool(waits))
