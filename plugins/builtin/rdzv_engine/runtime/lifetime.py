"""Withdraws a node whose program has not done so: when the program drops it, and when the process ends."""

from __future__ import annotations

import atexit
import weakref
from contextlib import suppress

from rdzv_engine.node.orders import Leave
from rdzv_engine.runtime.runner import Runner

LEAVE_SECONDS = 2.0
"""Seconds that leaving may take when the process is about to end."""

_runners: weakref.WeakSet[Runner] = weakref.WeakSet()

_without_handler: weakref.WeakValueDictionary[str, Lifetime] = weakref.WeakValueDictionary()
"""By run, a node of this process that only a result or a store still holds."""


class Lifetime:
    """Keeps a node in its run until this object is freed. The node's own threads must never hold it.

    Args:
        runner: The node.
        handler: Its first holder.
        run: The backend, the endpoint and the id of its run.
    """

    def __init__(self, runner: Runner, handler: object, run: str) -> None:
        self._run = run
        self._finalizer = weakref.finalize(self, _withdraw_dropped, runner)
        self._finalizer.atexit = False  # _withdraw_all_at_exit() acts then, because it also waits for the store
        _runners.add(runner)

        weakref.finalize(handler, _note_dropped_handler, weakref.ref(self), weakref.ref(runner), run)

    @property
    def has_predecessor(self) -> bool:
        """Whether this process has another node in the same run, which can neither join again nor leave."""
        return self._run in _without_handler

    def share_with(self, holder: object) -> None:
        """Keep the node for at least as long as ``holder`` lives."""
        # torch's stores take no attributes. But a finalizer holds its arguments until its object is freed.
        with suppress(TypeError):  # a caller's own kind of store may allow no weak reference
            finalizer = weakref.finalize(holder, lambda _lifetime: None, self)
            finalizer.atexit = False

    def end(self) -> None:
        """Let go of a node that has left."""
        self._finalizer.detach()


def _note_dropped_handler(weak_lifetime: weakref.ref[Lifetime], weak_runner: weakref.ref[Runner], run: str) -> None:
    lifetime = weak_lifetime()
    runner = weak_runner()
    if lifetime is None or runner is None:
        return  # they have gone with the handler
    if runner.is_running:
        _without_handler.setdefault(run, lifetime)


def _withdraw_dropped(runner: Runner) -> None:
    """Withdraw a node that its program no longer holds. Does nothing in a forked child."""
    if runner.is_running:
        runner.post(Leave("its handler was dropped", LEAVE_SECONDS))


@atexit.register
def _withdraw_all_at_exit() -> None:
    """Withdraw all nodes of this process. They leave at the same time, and then this waits for each."""
    running = [runner for runner in _runners if runner.is_running]
    for runner in running:
        runner.post(Leave("its process ended", LEAVE_SECONDS))
    for runner in running:
        runner.join(LEAVE_SECONDS)
