"""Finds in a stack where a worker is. Stacks are as ``faulthandler`` writes them."""

from __future__ import annotations

import re
from typing import NamedTuple

_FRAME = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)
_PYTHON = re.compile(r"^<|/lib(64)?/python3[^/]*/(?!(site|dist)-packages/)")
_PACKAGE = re.compile(r"/((site|dist)-packages|torch|rdzv_core|rdzv_engine|rdzv_launcher)/")
_OUR_THREAD = re.compile(r'/rdzv_launcher/worker/(watch|sigterm)\.py"')
_HELPER = re.compile(r"_[^_]")

# With NCCL a collective returns at once, and the worker waits where it next needs a result of the GPU.
_WAITING_FILE = re.compile(r"/torch/(distributed/|nn/parallel/|autograd/|cuda/|accelerator/|_tensor|_ops\.py)")
_WAITING_LINE = re.compile(r"\.(item|cpu|cuda|to|tolist|copy_|wait|synchronize)\(|\bdevice=|\b(float|int|bool)\(")


class Frame(NamedTuple):
    """One call in a stack."""

    file: str
    line: int
    function: str


def main_thread(stacks: str) -> list[Frame]:
    """Return its frames, from the innermost outwards."""
    found = _FRAME.findall(stacks.rpartition("(most recent call first):")[2])
    return [Frame(file, int(line), function) for file, line, function in found]


def for_reading(stacks: str) -> str:
    """Put the main thread first, and leave out the threads of rdzv-core."""
    *others, main = stacks.rstrip().split("\n\n")
    return "\n\n".join([main, *(thread for thread in others if not _OUR_THREAD.search(thread))])


def describe_place(stacks: str, *, loads: bool = False, loader: str = "") -> str:
    """Name the innermost public function of the main thread, and the program's own line that has led there.

    If it ``loads``, ``loader`` may be what :func:`describe_fetch` has found in a process of its DataLoader.
    """
    where = _describe(main_thread(stacks))
    return f"{where}, waiting for a DataLoader{loader and f' in {loader}'}" if where and loads else where


def describe_fetch(stacks: str) -> str:
    """Say where a process of a DataLoader is; empty if it only waits for its next order."""
    frames = main_thread(stacks)
    loop = next((index for index, frame in enumerate(frames) if frame.function == "_worker_loop"), 0)
    inner = frames[:loop]  # a fork has the frames of its parent too
    return _describe(inner) if any(not _PYTHON.search(frame.file) for frame in inner) else ""


def may_wait(innermost: Frame, source: str | None) -> bool:
    """Guess whether a worker waits for others in this frame. Without the line of its ``source``, assume so."""
    return source is None or bool(_WAITING_FILE.search(innermost.file) or _WAITING_LINE.search(source))


def _describe(frames: list[Frame]) -> str:
    if not frames:
        return ""
    innermost = frames[0]
    frames = [frame for frame in frames if not _PYTHON.search(frame.file)] or frames
    own = next((frame for frame in frames if not _PACKAGE.search(frame.file)), None)
    named = next((frame for frame in frames if frame is own or not _HELPER.match(frame.function)), innermost)
    file, line, _ = own or named
    return f"{named.function} ({file.rpartition('/')[2]}:{line})"
