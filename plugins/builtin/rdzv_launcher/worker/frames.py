"""Reads from the frames of a thread what it waits for. Frames are listed from the innermost outwards.

Only the bytecode is read. The source may lie on a file server that hangs. These are guesses: decision 0047 names the
job that needs each one.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Sequence
from functools import lru_cache
from types import CodeType, FrameType

from rdzv_launcher.worker.samples import Awaited

_OF_PEERS = ("torch.distributed.distributed_c10d.", "torch.distributed.rendezvous.")
_OF_LOADERS = ("torch.utils.data.dataloader.", "torchdata.")
_OF_TASKS = ("subprocess.", "concurrent.futures.", "multiprocessing.pool.", "multiprocessing.process.")
"""Modules, and the packages above them."""

_PEER_CALLS = frozenset({"wait", "barrier", "monitored_barrier"})
"""Native methods of torch's ``Work``, ``Store`` and ``ProcessGroup``. They have no frame."""

_FLAG_BITS = {
    "LOAD_GLOBAL": 1 if sys.version_info >= (3, 11) else 0,
    "LOAD_ATTR": 1 if sys.version_info >= (3, 12) else 0,
    "LOAD_METHOD": 0,
    "LOAD_NAME": 0,
}
"""The instructions that load a global name or an attribute. Their argument is its index, and so many bits of flags."""


def find_awaited(frames: Sequence[FrameType]) -> Awaited:
    """Say whom the thread waits for, if it waits."""
    library, own = _split(frames)
    if not own:
        return Awaited.UNKNOWN
    names = frozenset() if library else _names_in_line(own[0])
    calls_torch = names & _PEER_CALLS and names.isdisjoint(("sleep", "os"))
    if is_in(own[0], _OF_PEERS) or calls_torch:
        return Awaited.PEERS
    if any(is_in(frame, _OF_LOADERS) for frame in own):
        return Awaited.LOADER
    if any(is_in(frame, _OF_TASKS) or frame.f_code.co_name == "join" for frame in library):
        return Awaited.TASK
    return Awaited.UNKNOWN


def find_wait_for_batch(frames: Sequence[FrameType]) -> FrameType | None:
    """Return the call of a DataLoader in which the thread waits for a batch; None if it is elsewhere.

    A loader without processes runs the code of its dataset in this thread. That is no wait.
    """
    _, own = _split(frames)
    for frame in own:
        if not is_in(frame, _OF_LOADERS):
            return None
        if frame.f_code.co_name == "__next__":
            return frame
    return None


def may_wait_for_gpu(frames: Sequence[FrameType]) -> bool:
    """Whether the thread is in a native call that is no sleep, and not in Python's library."""
    return bool(frames) and not _is_of_python(frames[0]) and "sleep" not in _names_in_line(frames[0])


def is_in_debugger(frames: Sequence[FrameType]) -> bool:
    """Whether the thread is at the prompt of pdb, or of a debugger that is built on it."""
    return any(frame.f_code.co_name == "interaction" and is_in(frame, ("pdb.",)) for frame in frames)


def is_in(frame: FrameType, modules: tuple[str, ...]) -> bool:
    """Whether a frame is of one of these modules, or below it. Each name ends with a full stop."""
    return f"{frame.f_globals.get('__name__')}.".startswith(modules)


def _split(frames: Sequence[FrameType]) -> tuple[Sequence[FrameType], Sequence[FrameType]]:
    """Return the innermost frames that are of Python's library, and all others."""
    count = next((index for index, frame in enumerate(frames) if not _is_of_python(frame)), len(frames))
    return frames[:count], frames[count:]


def _is_of_python(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in sys.stdlib_module_names


def _names_in_line(frame: FrameType) -> set[str]:
    """Return the global names and the attributes that the frame's present line loads.

    ``dis`` would decode the whole function, and one that ``torch.compile`` generates has thousands of lines.
    """
    code, names = frame.f_code, set()
    for part in _bytecode_by_line(code).get(frame.f_lineno, ()):
        argument = 0
        for operation, byte in zip(part[::2], part[1::2], strict=True):
            argument = argument << 8 | byte
            if operation == dis.EXTENDED_ARG:
                continue
            if (flag_bits := _FLAG_BITS.get(dis.opname[operation])) is not None:
                names.add(code.co_names[argument >> flag_bits])
            argument = 0
    return names


@lru_cache(maxsize=64)
def _bytecode_by_line(code: CodeType) -> dict[int | None, list[bytes]]:
    bytecode = code.co_code
    parts: dict[int | None, list[bytes]] = {}
    for start, end, line in code.co_lines():
        parts.setdefault(line, []).append(bytecode[start:end])
    return parts
