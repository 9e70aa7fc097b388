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
from typing import Any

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
        self._replaced: dict[int, Any] = {}

    def wrap(self) -> None:
        """Wrap those of torch's signal handlers that are not wrapped yet."""
        if not self._may_install():
            return
        for number in _signals():
            present = signal.getsignal(number)
            if callable(present) and is_torchs_signal_handler(present):
                signal.signal(number, self._leave_before(present))

    @contextmanager
    def held_back(self) -> Iterator[None]:
        """While torch installs its handlers and starts the workers, let a signal take effect only after that.

        torch's handler would raise at once, and torch would not know the workers that it has started so far.
        """
        place = find_signal_handler() if self._may_install() else None
        if place is None:
            yield
            self.wrap()
            return
        torchs, held = getattr(*place), []

        @wraps(torchs)
        def hold(number: int, frame: FrameType | None) -> None:
            if os.getpid() != self._pid:  # a worker that was forked meanwhile
                torchs(number, frame)
            held.append((number, monotonic()))
            if held[-1][1] - held[0][1] >= ECHO_SECONDS:  # the start may hang
                self._leave_before(torchs)(number, frame)

        setattr(*place, hold)
        try:
            with _keeping_nohup(place[0]):
                yield
        finally:
            setattr(*place, torchs)
            for number in _signals():
                if signal.getsignal(number) is hold:
                    signal.signal(number, self._leave_before(torchs))
        for number, _ in held[:1]:
            self._leave_before(torchs)(number, None)

    @contextmanager
    def handle_unhandled(self) -> Iterator[None]:
        """Install handlers that leave and exit, for signals without one.

        They stay after the block, until torch installs its own or :meth:`restore` is called.
        """
        if self._may_install():
            for number in _signals():
                if signal.getsignal(number) is signal.SIG_DFL:
                    self._replaced[number] = signal.signal(number, self._exit)
        try:
            yield
        except BaseException:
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

    def _got(self, number: int) -> None:
        """Leave because of a signal, unless this is a forked child process."""
        if os.getpid() == self._pid:
            name = signal.Signals(number).name
            self._leave(f"its launcher got {name}", _FROM_A_TERMINAL.get(name, "preempted"))

    def _leave_before(self, handler: Callable[[int, FrameType | None], Any]) -> Callable[..., Any]:
        def leave_first(number: int, frame: FrameType | None) -> Any:
            if number == signal.SIGTERM and os.getpid() == self._pid and self._postpone():
                return None
            if signal.Signals(number).name in _DEFAULT_SIGNALS.split(","):
                self._got(number)
            elif os.getpid() == self._pid:
                threading.Timer(SPREAD_SECONDS, self._got, [number]).start()  # the process ends after it
            return handler(number, frame)

        return leave_first

    def _exit(self, number: int, _frame: FrameType | None) -> None:
        self._got(number)
        raise SystemExit(128 + number)

    def _may_install(self) -> bool:
        return threading.current_thread() is threading.main_thread() and os.getpid() == self._pid


@contextmanager
def _keeping_nohup(module: Any) -> Iterator[None]:
    """Keep this module of torch from handling an ignored SIGHUP. Workers inherit only what is ignored at their start.

    That does not apply to SIGINT and SIGQUIT: a shell ignores those for each job in the background, unasked.
    """
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN or getattr(module, "signal", None) is not signal:
        yield
        return

    def install(number: int, handler: Any) -> Any:
        return signal.signal(number, signal.SIG_IGN if number == signal.SIGHUP else handler)

    module.signal = SimpleNamespace(**{**vars(signal), "signal": install})
    try:
        yield
    finally:
        module.signal = signal


def _signals() -> list[int]:
    names = os.environ.get("TORCHELASTIC_SIGNALS_TO_HANDLE", _DEFAULT_SIGNALS).split(",")
    found = (getattr(signal, name.strip(), None) for name in names)
    return [number for number in found if isinstance(number, signal.Signals)]
