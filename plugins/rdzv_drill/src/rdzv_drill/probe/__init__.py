"""Runs inside each Python of the job, and writes a record of each step into the journal.

It needs only torch and the standard library, and its imports are relative: the job may have an environment of its own.
It never imports torch first, draws no random number, and changes no tensor.
"""

from __future__ import annotations

import os
import sys

from .guard import Guard
from .imports import after_import
from .journal import GUARD_BEFORE, IS_RESTART, JOURNAL, Journal


def install() -> None:
    """Watch this process as soon as it imports torch. Outside a drill, do nothing."""
    if JOURNAL not in os.environ:
        return
    journal = Journal(os.environ[JOURNAL])
    guard = Guard(journal, int(os.environ[GUARD_BEFORE]))
    sys.addaudithook(guard.audit)
    if os.environ.get(IS_RESTART):
        _pose_as_a_restart()

    def watch() -> None:
        with journal.catching():
            from .hooks import hook_into_torch

            hook_into_torch(journal, guard)

    journal.greet()
    os.register_at_fork(after_in_child=journal.greet)
    after_import("torch", watch)


def _pose_as_a_restart() -> None:
    """Some scripts resume only after a restart by their launcher. This launcher is new, and knows of none."""
    for name, first in (("TORCHELASTIC_RESTART_COUNT", 0), ("RDZV_ROUND", 1)):
        if os.environ.get(name) == str(first):
            os.environ[name] = str(first + 1)
