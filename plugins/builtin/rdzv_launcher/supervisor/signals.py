"""Makes the node leave the run as soon as its launcher gets a signal.

The other nodes then know at once that this one is gone, and why, although its workers may need 30 s to end. So we
install signal handlers until torch has its own, and then wrap torch's. torch replaces them whenever it starts workers,
so the handler wraps them again on each call from the main thread.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from time import monotonic
from types import FrameType, SimpleNamespace
from typing import Any, NamedTuple

from rdzv_core.events import LeaveKind
from rdzv_launcher.private_torch.assumptions import find_signal_handler, is_torchs_signal_handler

_DEFAULT_SIGNALS = "SIGTERM,SIGINT,SIGHUP,SIGQUIT"
"""torch's own default for ``TORCHELASTIC_SIGNALS_TO_HANDLE``."""

_FROM_A_TERMINAL: dict[str, LeaveKind] = {"SIGINT": "interrupted", "SIGQUIT": "interrupted", "SIGHUP": "other"}
"""Any other signal is a scheduler's, which will replace the node."""

ECHO_SECONDS = 1.0
"""A second signal within this time is the same one: Slurm and ``timeout`` send it more than once."""

SPREAD_SECONDS = 2.0
"""A signal that the user has added, such as SIGUSR1, asks the workers to save, and reaches other nodes a little later.
This node stays so long: when it leaves, the others stop their workers."""


class _HeldSignal(NamedTuple):
    number: int
    came_at: float


class LeaveSignals:
    """Calls ``leave`` when this process gets a signal that ends its agent.

    Args:
        leave: Called with the reason and its kind, in a signal handler: must not block or take a lock.
        postpone: Called first at SIGTERM, once torch has started workers. If it returns True, the signal ends nothing.
    """

    def __init__(self, leave: Callable[[str, LeaveKind], None], postpone: Callable[[], bool] = lambda: False) -> None:
        self._leave = leave
        self._postpone = postpone
        self._pid = os.getpid()
        """A forked worker inherits the handlers. A signal to it must not make the node leave."""
        self._replaced: dict[int, Any] = {}
        """By signal: the handler before :meth:`handle_unhandled`."""

    def wrap(self) -> None:
        """Wrap those of torch's signal handlers that are not wrapped yet."""
        if not self._may_install():
            return
        for number in _handled_signals():
            present = signal.getsignal(number)
            if callable(present) and is_torchs_signal_handler(present):
                signal.signal(number, self._leave_before(present))

    @contextmanager
    def held_back(self) -> Iterator[None]:
        """While torch installs its handlers and starts the workers, let a signal take effect only after that.

        torch's handler would raise at once, and torch would not know the workers that it has started so far.
        """
        place = find_signal_handler() if self._may_install() else None
        if place is None:  # with an unknown torch, its handlers can only be wrapped afterwards
            yield
            self.wrap()
            return

        module, name = place
        torch_handler = getattr(module, name)
        held: list[_HeldSignal] = []

        @wraps(torch_handler)
        def hold(number: int, frame: FrameType | None) -> None:
            if self._is_fork():  # a worker that was forked meanwhile holds nothing back
                torch_handler(number, frame)
            held.append(_HeldSignal(number, came_at=monotonic()))

            # The start may hang. So a second signal takes effect at once, unless it only repeats the first.
            if held[-1].came_at - held[0].came_at >= ECHO_SECONDS:
                self._leave_before(torch_handler)(number, frame)

        # torch looks its handler up under this name, so it installs ours.
        setattr(module, name, hold)
        try:
            with _keeping_nohup(module):
                yield
        finally:
            setattr(module, name, torch_handler)
            for number in _handled_signals():
                if signal.getsignal(number) is hold:
                    signal.signal(number, self._leave_before(torch_handler))

        if held:
            self._leave_before(torch_handler)(held[0].number, None)

    @contextmanager
    def handle_unhandled(self) -> Iterator[None]:
        """Install handlers that leave and exit, for signals without one.

        They stay after the block, until torch installs its own or :meth:`restore` is called.
        """
        if self._may_install():
            for number in _handled_signals():
                if signal.getsignal(number) is signal.SIG_DFL:
                    self._replaced[number] = signal.signal(number, self._exit)

        try:
            yield
        except BaseException:  # no workers follow, so torch will not replace them
            self.restore()
            raise

    def restore(self) -> None:
        """Undo :meth:`handle_unhandled`, unless others have replaced its handlers."""
        if not self._may_install():
            return
        for number, before in self._replaced.items():
            if signal.getsignal(number) == self._exit:
                signal.signal(number, before)
        self._replaced.clear()

    def _leave_for(self, number: int) -> None:
        """Leave because of a signal, unless this is a forked child process."""
        if not self._is_fork():
            name = signal.Signals(number).name
            self._leave(f"its launcher got {name}", _FROM_A_TERMINAL.get(name, "preempted"))

    def _leave_before(self, handler: Callable[[int, FrameType | None], Any]) -> Callable[..., Any]:
        """Return a signal handler that makes the node leave, and then calls ``handler``."""

        def leave_first(number: int, frame: FrameType | None) -> Any:
            if self._is_fork():
                return handler(number, frame)

            # With leave_notice, the launcher outlives SIGTERM so that its workers can save.
            if number == signal.SIGTERM and self._postpone():
                return None

            if signal.Signals(number).name in _DEFAULT_SIGNALS.split(","):
                self._leave_for(number)
            else:
                # The user has added this signal, and it must first reach the workers of the other nodes.
                # The timer is no daemon, so the process ends after it.
                threading.Timer(SPREAD_SECONDS, self._leave_for, [number]).start()
            return handler(number, frame)

        return leave_first

    def _exit(self, number: int, _frame: FrameType | None) -> None:
        self._leave_for(number)
        raise SystemExit(128 + number)  # the status that a shell gives for this signal

    def _may_install(self) -> bool:
        """Python lets only the main thread install a signal handler."""
        return threading.current_thread() is threading.main_thread() and not self._is_fork()

    def _is_fork(self) -> bool:
        return os.getpid() != self._pid


@contextmanager
def _keeping_nohup(module: Any) -> Iterator[None]:
    """Keep this module of torch from handling an ignored SIGHUP. Workers inherit only what is ignored at their start.

    That does not apply to SIGINT and SIGQUIT: a shell ignores those for each job in the background, unasked.
    """
    is_nohup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    can_intercept = getattr(module, "signal", None) is signal  # another version of torch may import it differently
    if not is_nohup or not can_intercept:
        yield
        return

    def install(number: int, handler: Any) -> Any:
        return signal.signal(number, signal.SIG_IGN if number == signal.SIGHUP else handler)

    # Only this module of torch gets a copy of the module signal, in which signal() is ours.
    module.signal = SimpleNamespace(**{**vars(signal), "signal": install})
    try:
        yield
    finally:
        module.signal = signal


def _handled_signals() -> list[int]:
    """Return the signals for which torch installs its handler. A name that is no signal is left out."""
    names = os.environ.get("TORCHELASTIC_SIGNALS_TO_HANDLE", _DEFAULT_SIGNALS).split(",")
    found = (getattr(signal, name.strip(), None) for name in names)
    return [number for number in found if isinstance(number, signal.Signals)]
