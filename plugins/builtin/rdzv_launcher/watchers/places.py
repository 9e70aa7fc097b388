"""Finds in a stack where a worker is. Stacks are as ``faulthandler`` writes them."""

from __future__ import annotations

import re
from typing import NamedTuple

_FRAME = re.compile(r'^  File "(.*)", line (\d+) in (.*)$', re.MULTILINE)
"""Such as ``  File "train.py", line 18 in main``."""
_STANDARD_LIBRARY = re.compile(r"^<|/lib(64)?/python3[^/]*/(?!(site|dist)-packages/)")
"""Files such as ``<frozen runpy>`` or ``/usr/lib/python3.12/queue.py``, but not the packages installed below that."""
_PACKAGE = re.compile(r"/((site|dist)-packages|torch|rdzv_core|rdzv_engine|rdzv_launcher)/")
"""The file of an installed package, or of torch or rdzv-core in any folder."""
_OUR_THREAD = re.compile(r'/rdzv_launcher/worker/(watch|sigterm)\.py"')
_PRIVATE_NAME = re.compile(r"_[^_]")
"""Such as ``_call_impl``, but not ``__next__``."""

# With NCCL a collective returns at once, and the worker waits where it next needs a result of the GPU.
_WAITING_FILE = re.compile(r"/torch/(distributed/|nn/parallel/|autograd/|cuda/|accelerator/|_tensor|_ops\.py)")
_WAITING_LINE = re.compile(r"\.(item|cpu|cuda|to|tolist|copy_|wait|synchronize)\(|\bdevice=|\b(float|int|bool)\(")


class Frame(NamedTuple):
    """One call in a stack."""

    file: str
    line: int
    function: str


def main_thread_frames(stacks: str) -> list[Frame]:
    """Return the frames of the main thread, from the innermost outwards. ``faulthandler`` writes that thread last."""
    _, _, last_stack = stacks.rpartition("(most recent call first):")
    return [Frame(file, int(line), function) for file, line, function in _FRAME.findall(last_stack)]


def format_for_log(stacks: str) -> str:
    """Put the main thread first, and leave out the threads of rdzv-core."""
    *others, main = stacks.rstrip().split("\n\n")
    return "\n\n".join([main, *(thread for thread in others if not _OUR_THREAD.search(thread))])


def describe_place(stacks: str, *, loads: bool = False, loader: str = "") -> str:
    """Name the innermost public function of the main thread, and the program's own line that has led there.

    Args:
        stacks: Those of a worker.
        loads: Whether the worker waits for a DataLoader.
        loader: What :func:`describe_fetch` has found in a process of that DataLoader, if anything.
    """
    where = _describe(main_thread_frames(stacks))
    if not where or not loads:
        return where
    if loader:
        return f"{where}, waiting for a DataLoader in {loader}"
    return f"{where}, waiting for a DataLoader"


def describe_fetch(stacks: str) -> str:
    """Say where a process of a DataLoader is; empty if it only waits for its next task."""
    # A fork has the frames of its parent too. Its own begin at torch's _worker_loop.
    frames = main_thread_frames(stacks)
    loop_index = next((index for index, frame in enumerate(frames) if frame.function == "_worker_loop"), 0)
    inside_loop = frames[:loop_index]

    is_idle = all(_STANDARD_LIBRARY.search(frame.file) for frame in inside_loop)
    return "" if is_idle else _describe(inside_loop)


def is_of_program(file: str) -> bool:
    """Whether a source file belongs to the user's program, and not to Python or to an installed package."""
    return not _STANDARD_LIBRARY.search(file) and not _PACKAGE.search(file)


def may_wait(innermost: Frame, source: str | None) -> bool:
    """Guess whether a worker waits for others in this frame. Without the line of its ``source``, assume so."""
    return source is None or bool(_WAITING_FILE.search(innermost.file) or _WAITING_LINE.search(source))


def _describe(frames: list[Frame]) -> str:
    """Return a place such as ``all_reduce (train.py:18)``: a function that the user knows, and the user's own line."""
    if not frames:
        return ""

    # Leave out the standard library, unless the stack has nothing else.
    candidates = [frame for frame in frames if not _STANDARD_LIBRARY.search(frame.file)]
    if not candidates:
        candidates = frames

    # The user's own line is in the innermost frame that belongs to no installed package.
    program_frame = next((frame for frame in candidates if not _PACKAGE.search(frame.file)), None)

    # Name the innermost function that is public or is the user's own. If there is none, name the innermost of all.
    named_frame = frames[0]
    for frame in candidates:
        if frame is program_frame or not _PRIVATE_NAME.match(frame.function):
            named_frame = frame
            break

    line_frame = program_frame or named_frame
    file_name = line_frame.file.rpartition("/")[2]
    return f"{named_frame.function} ({file_name}:{line_frame.line})"
