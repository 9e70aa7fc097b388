"""Lets a worker outlive a SIGTERM that has reached its launcher too. Some Slurm clusters signal all processes.

The launcher takes that signal as a notice, and says so on the board.

A handler in Python would not run while the worker hangs in a collective, so the launcher could not stop it. Instead,
faulthandler's handler writes to a pipe, and a thread reads that. A handler that the program sets later replaces it.
"""

from __future__ import annotations

import atexit
import faulthandler
import os
import signal
import threading
from collections.abc import Callable
from functools import cache
from time import monotonic, sleep
from types import FrameType

from rdzv_launcher.worker.board import Board, Sigterm, find_board

PATIENCE = 2.0
"""Seconds in which the launcher must say that it got the signal too."""

_deferring: set[int] = set()
"""Has the id of this process once its thread runs."""


@cache  # once is enough
def defer_sigterm(board: Board, is_released: Callable[[], bool] = lambda: False) -> None:
    """From now on, let this process outlive a SIGTERM that its launcher takes as a notice to save first.

    Any other SIGTERM still ends it. ``board`` is the shared memory in which the launcher says which it is. In a process
    of a DataLoader, ``is_released`` says whether its parent exits. The signal then ends it in any case.
    """
    if board.sigterm == Sigterm.ENDS:
        return  # this launcher takes no signal as a notice
    if signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        return  # the program handles or ignores the signal itself
    if os.getpid() in _deferring:
        return  # this process already has the thread
    _deferring.add(os.getpid())

    # At each signal, faulthandler writes a stack to the pipe, which wakes the thread. The thread reads only one byte,
    # so the pipe may fill up. The handler must not block then.
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    faulthandler.register(signal.SIGTERM, writer, all_threads=False)

    # Without the thread, SIGTERM would have no effect at all. So remove the handler in a fork, and when Python exits.
    os.register_at_fork(after_in_child=_restore)
    atexit.register(_restore)
    threading.Thread(target=_deliver, args=(board, reader, is_released), name="rdzv-sigterm", daemon=True).start()


def defer_after_handler() -> None:
    """Defer SIGTERM if a trainer has removed its handler, which had kept :func:`defer_sigterm` from acting."""
    board = find_board()  # a new object, for which defer_sigterm() has no cached result
    if board is not None:
        defer_sigterm(board)


def withhold_from_handler() -> None:
    """Wrap the present handler of SIGTERM, so that it is not called for a signal that is a notice.

    The handler of a trainer would stop the training before ``RendezvousCallback`` has saved.
    """
    board = find_board()
    handler = signal.getsignal(signal.SIGTERM)
    if board is None or board.sigterm == Sigterm.ENDS:
        return  # there is no launcher, or it takes no signal as a notice
    if not callable(handler):
        return  # the trainer has set no handler

    def unless_notice(number: int, frame: FrameType | None) -> None:
        if not _is_notice(board):
            handler(number, frame)

    if threading.current_thread() is threading.main_thread():  # only the main thread may set a handler
        signal.signal(signal.SIGTERM, unless_notice)


def defer_anew(board: Board, set_handlers: Callable[[], None], is_released: Callable[[], bool]) -> None:
    """Call ``set_handlers``, and then defer SIGTERM, whatever handler this process has inherited or set before."""
    faulthandler.unregister(signal.SIGTERM)  # otherwise faulthandler believes that its handler is still in place
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    _deferring.discard(os.getpid())

    set_handlers()
    defer_sigterm(board, is_released)


def _is_notice(board: Board, is_released: Callable[[], bool] = lambda: False) -> bool:
    """After a SIGTERM: whether this process should live on. The launcher may get its own signal a little later."""
    deadline = monotonic() + PATIENCE
    while board.sigterm == Sigterm.MAY_BE_NOTICE and monotonic() < deadline and not is_released():
        sleep(0.01)

    if board.sigterm != Sigterm.IS_NOTICE or is_released():
        return False
    return not board.is_abandoned()  # a killed launcher would never stop this worker


def _deliver(board: Board, reader: int, is_released: Callable[[], bool]) -> None:
    """In the thread: wait for a SIGTERM, and end the process, but not while the launcher takes the signal as a notice.

    In a process of a DataLoader, ``is_released`` says whether its parent exits, which ends the delay.
    """
    os.read(reader, 1)
    while _is_notice(board, is_released):
        sleep(0.05)

    if is_released():
        os._exit(0)  # as torch's handler does: the parent takes any other end for an error
    _restore()
    os.kill(os.getpid(), signal.SIGTERM)


def _restore() -> None:
    """Remove faulthandler's handler, unless the program has set its own since. ``getsignal()`` shows only that one."""
    if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        faulthandler.unregister(signal.SIGTERM)
