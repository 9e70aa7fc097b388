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

_PEER_MODULES = ("torch.distributed.distributed_c10d.", "torch.distributed.rendezvous.")
_LOADER_MODULES = ("torch.utils.data.dataloader.", "torchdata.")
_TASK_MODULES = ("subprocess.", "concurrent.futures.", "multiprocessing.pool.", "multiprocessing.process.")
"""Names of modules or packages, for :func:`is_in`."""

_PEER_CALLS = frozenset({"wait", "barrier", "monitored_barrier"})
"""Native methods of torch's ``Work``, ``Store`` and ``ProcessGroup``. They have no frame."""

_FLAG_BITS = {"LOAD_GLOBAL": 1, "LOAD_ATTR": 1, "LOAD_NAME": 0}
"""The instructions that load a global name or an attribute. Their argument is its index, and so many bits of flags."""


def find_awaited(frames: Sequence[FrameType]) -> Awaited:
    """Guess whom the thread waits for: other ranks, a DataLoader, or a *task* (a thread, a pool or a child)."""
    stdlib_frames, callers = _split_off_stdlib(frames)
    if not callers:
        return Awaited.UNKNOWN  # the thread is in no code of the program or of a package

    # A native method has no frame, so only the names in the calling line show it. If there are frames of the standard
    # library, that line has called a Python function instead, and its names do not matter.
    names = frozenset() if stdlib_frames else _names_in_line(callers[0])
    names_peer_call = any(name in _PEER_CALLS for name in names)
    is_other_wait = "sleep" in names or "os" in names  # as in time.sleep(wait) or os.wait()
    calls_native_wait = names_peer_call and not is_other_wait
    if is_in(callers[0], _PEER_MODULES) or calls_native_wait:
        return Awaited.PEERS

    if any(is_in(frame, _LOADER_MODULES) for frame in callers):
        return Awaited.LOADER

    # The method join() waits for a thread, a process or a queue.
    is_in_join = any(frame.f_code.co_name == "join" for frame in stdlib_frames)
    is_in_task_module = any(is_in(frame, _TASK_MODULES) for frame in stdlib_frames)
    if is_in_join or is_in_task_module:
        return Awaited.TASK
    return Awaited.UNKNOWN


def find_wait_for_batch(frames: Sequence[FrameType]) -> FrameType | None:
    """Return the call of a DataLoader in which the thread waits for a batch; None if it is elsewhere.

    A loader without processes runs the code of its dataset in this thread. That is no wait.
    """
    _, callers = _split_off_stdlib(frames)
    for frame in callers:
        if not is_in(frame, _LOADER_MODULES):
            return None
        if frame.f_code.co_name == "__next__":
            return frame
    return None


def may_wait_for_gpu(frames: Sequence[FrameType]) -> bool:
    """Whether the thread may be in a native call that is no sleep, and not in the standard library."""
    if not frames:
        return False
    innermost = frames[0]
    return not _is_in_stdlib(innermost) and "sleep" not in _names_in_line(innermost)


def is_in_debugger(frames: Sequence[FrameType]) -> bool:
    """Whether the thread is at the prompt of pdb, or of a debugger that is built on it."""
    return any(frame.f_code.co_name == "interaction" and is_in(frame, ("pdb.",)) for frame in frames)


def is_in(frame: FrameType, modules: tuple[str, ...]) -> bool:
    """Whether a frame is of one of these modules, or below it. Each name ends with a full stop."""
    return f"{frame.f_globals.get('__name__')}.".startswith(modules)


def _split_off_stdlib(frames: Sequence[FrameType]) -> tuple[Sequence[FrameType], Sequence[FrameType]]:
    """Return the innermost frames that are in the standard library, and all others."""
    for index, frame in enumerate(frames):
        if not _is_in_stdlib(frame):
            return frames[:index], frames[index:]
    return frames, []


def _is_in_stdlib(frame: FrameType) -> bool:
    module = str(frame.f_globals.get("__name__"))
    return module.partition(".")[0] in sys.stdlib_module_names


def _names_in_line(frame: FrameType) -> set[str]:
    """Return the global names and the attributes that the frame's present line loads.

    This decodes that line by hand. ``dis`` would decode the whole function, and a function that ``torch.compile``
    generates has thousands of lines.
    """
    code = frame.f_code
    names = set()
    for part in _bytecode_by_line(code).get(frame.f_lineno, ()):
        # An instruction has two bytes: its operation and its argument.
        argument = 0
        for operation, byte in zip(part[::2], part[1::2], strict=True):
            argument = (argument << 8) | byte
            if operation == dis.EXTENDED_ARG:
                continue  # it holds a higher byte of the next instruction's argument

            flag_bits = _FLAG_BITS.get(dis.opname[operation])
            if flag_bits is not None:  # the instruction loads a name, whose index is its argument without the flags
                names.add(code.co_names[argument >> flag_bits])
            argument = 0
    return names


@lru_cache(maxsize=64)
def _bytecode_by_line(code: CodeType) -> dict[int | None, list[bytes]]:
    """Return the bytecode of each line of a function. That of one line may be in several parts."""
    bytecode = code.co_code
    parts: dict[int | None, list[bytes]] = {}
    for start, end, line in code.co_lines():
        parts.setdefault(line, []).append(bytecode[start:end])
    return parts
