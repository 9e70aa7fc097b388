"""Reads from the frames of a thread what it waits for. Frames are listed from the innermost outwards.

Only the bytecode is read. The source may lie on a file server that hangs. These are guesses: decision 0047 names the
job that needs each one.
"""

from __future__ import annotations

import dis
import sys
from collections.abc import Mapping, Sequence
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FrameType
from typing import NamedTuple

from rdzv_launcher.worker.samples import Awaited

_OF_PEERS = ("torch.distributed.distributed_c10d.", "torch.distributed.rendezvous.")
_OF_LOADERS = ("torch.utils.data.dataloader.", "torchdata.")
_OF_TASKS = ("subprocess.", "concurrent.futures.", "multiprocessing.pool.", "multiprocessing.process.")
_OF_WAITS = ("threading.", "selectors.")
"""Modules, and the packages above them. In the last two, all waits of Python's library for a lock or a pipe end."""

_PEER_CALLS = frozenset({"wait", "barrier", "monitored_barrier"})
"""Native methods of torch's ``Work``, ``Store`` and ``ProcessGroup``. They have no frame."""

_LEAVES = ("RETURN_VALUE", "RETURN_CONST", "RAISE_VARARGS", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_ABSOLUTE")
"""How the names of the instructions begin after which the next one does not run."""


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


def may_wait_for_gpu(frames: Sequence[FrameType]) -> bool:
    """Whether the thread is in a native call that is no sleep, and not in Python's library."""
    return bool(frames) and not _is_of_python(frames[0]) and "sleep" not in _names_in_line(frames[0])


def is_in_debugger(frames: Sequence[FrameType]) -> bool:
    """Whether the thread is at the prompt of pdb, or of a debugger that is built on it."""
    return any(frame.f_code.co_name == "interaction" and is_in(frame, ("pdb.",)) for frame in frames)


def is_in(frame: FrameType, modules: tuple[str, ...]) -> bool:
    """Whether a frame is of one of these modules, or below it. Each name ends with a full stop."""
    return f"{frame.f_globals.get('__name__')}.".startswith(modules)


class Poll(NamedTuple):
    """A wait in a ``while`` loop, which a timer may end without any news."""

    frames: Sequence[FrameType]
    loop: FrameType

    @property
    def place(self) -> CodeType:
        """What is the same in each turn of the loop."""
        return self.loop.f_code

    def has_ended_well(self, now: Sequence[FrameType]) -> bool:
        """Whether the wait has got its answer, or the program has gone on after the loop. The thread has ``now``."""
        wait, running = self.frames[0], set(now)
        if (
            wait not in running
            and is_in(wait, _OF_WAITS)
            and (wait.f_locals.get("gotit") or wait.f_locals.get("ready"))
        ):
            return True  # these are the results of Condition.wait() and of a selector
        if self.loop in running:
            return False
        caller = next((frame for frame in self.frames if frame in running), None)
        return caller is None or not _loop_around(caller).is_while  # else it retries, as around a lock with a timeout


def find_poll(frames: Sequence[FrameType]) -> Poll | None:
    """Return the poll that the thread may be in. A ``for`` loop is none: it gets further with each turn."""
    library, own = _split(frames)
    if not own or any(is_in(frame, ("asyncio.",)) for frame in library):
        return None
    if library and is_in(library[0], _OF_WAITS):  # its result tells, so the loop may call it through helpers
        loop = next((frame for frame in own if _loop_around(frame).exists), own[0])
    elif "sleep" in _names_in_line(frames[0]) and not _loop_around(own[0]).yields:
        loop = frames[0] if _loop_around(frames[0]).exists else own[0]
    else:
        return None
    return Poll(frames, loop) if _loop_around(loop).is_while else None


def _split(frames: Sequence[FrameType]) -> tuple[Sequence[FrameType], Sequence[FrameType]]:
    """Return the innermost frames that are of Python's library, and all others."""
    count = next((index for index, frame in enumerate(frames) if not _is_of_python(frame)), len(frames))
    return frames[:count], frames[count:]


def _is_of_python(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in sys.stdlib_module_names


def _names_in_line(frame: FrameType) -> frozenset[str]:
    return _find_names(frame.f_code, frame.f_lineno)


@lru_cache(maxsize=64)
def _find_names(code: CodeType, line: int | None) -> frozenset[str]:
    parts = [range(start, end) for start, end, number in code.co_lines() if number == line]
    loads = (
        step for step in dis.get_instructions(code) if step.opname.startswith("LOAD_") and "CONST" not in step.opname
    )
    return frozenset(str(step.argval) for step in loads if any(step.offset in part for part in parts))


class _Loop(NamedTuple):
    """How a function may come back to an instruction."""

    exists: bool
    is_while: bool
    """It needs no next item of a ``for`` loop for that."""
    yields: bool
    """It may hand out a result on the way."""


def _loop_around(frame: FrameType) -> _Loop:
    return _find_loop(frame.f_code, frame.f_lasti)


@lru_cache(maxsize=64)
def _find_loop(code: CodeType, offset: int) -> _Loop:
    """A jump backwards proves no loop: since Python 3.12, each ``except`` block lies at the end and jumps back."""
    steps = list(dis.get_instructions(code))
    here = max((step.offset for step in steps if step.offset <= offset), default=0)
    ways = _find_ways(code, steps)
    exits = {step.offset: {step.argval} for step in steps if step.opname == "FOR_ITER"}
    later = _reach(ways, here)
    yields = (step.offset for step in steps if step.opname.startswith("YIELD") and step.offset in later)
    return _Loop(here in later, here in _reach(ways | exits, here), any(here in _reach(ways, at) for at in yields))


def _find_ways(code: CodeType, steps: Sequence[dis.Instruction]) -> dict[int, set[int]]:
    """Return by offset which instructions may run next, also after an exception."""
    ways = {step.offset: {step.argval} if step.opcode in (*dis.hasjrel, *dis.hasjabs) else set() for step in steps}
    for step, following in pairwise(steps):
        if not step.opname.startswith(_LEAVES):
            ways[step.offset].add(following.offset)
    tries = [entry[:3] for entry in getattr(dis.Bytecode(code), "exception_entries", ())]
    tries += [(step.offset, step.argval, step.argval) for step in steps if step.opname == "SETUP_FINALLY"]  # of 3.10
    for start, end, handler in tries:
        for offset in ways.keys() & range(start, end):
            ways[offset].add(handler)
    return ways


def _reach(ways: Mapping[int, set[int]], start: int) -> set[int]:
    reached: set[int] = set()
    waiting = [start]
    while waiting:
        new = ways.get(waiting.pop(), set()) - reached
        reached |= new
        waiting += new
    return reached
