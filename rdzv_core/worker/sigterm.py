"""Lets a worker outlive a SIGTERM that has reached its launcher too: Slurm sends it to all processes of a job.

A handler in Python would not run while the worker hangs in a collective, so the launcher could not stop it. Instead,
faulthandler's handler writes to a pipe, and a thread reads that. A handler that the program sets later replaces it.
"""

from __future__ import annotations

import atexit
import faulthandler
import os
import signal
import threading
from functools import cache
from time import monotonic, sleep

from rdzv_core.worker.board import Board, Sigterm, find_board

PATIENCE = 2.0
"""Seconds in which the launcher must say that it got the signal too."""


@cache  # once is enough
def defer_sigterm(board: Board) -> None:
    """From now on, SIGTERM ends this process only when the launcher does not take it as a notice."""
    if board.sigterm == Sigterm.ENDS or signal.getsignal(signal.SIGTERM) != signal.SIG_DFL:
        return
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    faulthandler.register(signal.SIGTERM, writer, all_threads=False)
    os.register_at_fork(after_in_child=_restore)  # a child lacks the thread, and so does a process that ends
    atexit.register(_restore)
    threading.Thread(target=_deliver, args=(board, reader), name="rdzv-sigterm", daemon=True).start()


def _deliver(board: Board, reader: int) -> None:
    os.read(reader, 1)
    deadline = monotonic() + PATIENCE
    while board.sigterm == Sigterm.MAY_BE_NOTICE and monotonic() < deadline:
        sleep(0.01)
    while board.sigterm == Sigterm.IS_NOTICE and find_board() is not None:  # a killed launcher stops no worker
        sleep(0.05)
    _restore()
    os.kill(os.getpid(), signal.SIGTERM)


def _restore() -> None:
    if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        faulthandler.unregister(signal.SIGTERM)
