"""Waits for the round, and turns this process into the worker.

``channel`` describes the messages.
"""

from __future__ import annotations

import fcntl
import importlib
import os
import signal
import socket
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any, NoReturn

from rdzv_warm import channel, guesses
from rdzv_warm.standby.environment import RoundVariables
from rdzv_warm.standby.priority import LowPriority
from rdzv_warm.standby.sources import Sources

WORKER_API = "rdzv_core.worker"
"""This module reads the round's variables when it is imported. So it is reloaded once they are set."""

MOST_NAMED = 8
"""How many of the packages that are not imported the log names."""

LOG_SECONDS = 1.0
"""So long a new worker waits for the launcher's line about it, which must not land inside the worker's own output."""

SLICE = 0.05
"""Seconds of imports between two pauses."""

EDIT_INTERVAL = 1.0
EDIT_FACTOR = 200
"""A standby looks for edits every so many seconds, or after so many times as long as a look takes."""


class Standby:
    """This process until its round. Not thread-safe.

    Args:
        launcher: The socket to the launcher.
        kill_pipe: The pipe that kills this process when the launcher ends.
        terminals: Whether the worker's stdout and stderr will probably be terminals.
        names: The variables that the round will probably have.
    """

    def __init__(self, launcher: int, kill_pipe: int, terminals: Sequence[bool], names: Sequence[str]) -> None:
        self.is_worker = False
        self.sources = Sources()
        """The files that the imports have used. If one changes, this process must not become the worker."""
        self.round = RoundVariables(names)
        self.undo = ExitStack()
        """Callbacks that take back the standby's patches. They run when this process becomes the worker."""
        self._launcher = socket.socket(fileno=launcher)
        self._kill_pipe = kill_pipe
        """The kernel kills this process when the launcher's end of this pipe closes."""
        for descriptor in (launcher, kill_pipe):  # the processes that imports start must not get them
            os.set_inheritable(descriptor, False)
        self._priority = LowPriority()
        self._paused_at = monotonic()
        self._terminals = terminals
        """Our guess of whether the worker's stdout and stderr will be terminals."""
        self._guessed: set[int] = set()
        """The outputs for which an import has relied on ``terminals``: 0 is stdout, and 1 is stderr."""
        self._replace_isatty()
        _stop_ignoring_signals()

    def _replace_isatty(self) -> None:
        """The outputs are pipes until the round. But libraries decide at their import whether to use colours."""
        for descriptor, stream in ((1, sys.stdout), (2, sys.stderr)):
            vars(stream)["isatty"] = partial(self._guess_terminal, os.isatty, descriptor)
            self.undo.callback(vars(stream).pop, "isatty", None)
        self.undo.callback(setattr, os, "isatty", os.isatty)
        os.isatty = partial(self._guess_terminal, os.isatty)

    def pause(self) -> None:
        """Between imports, at most once per ``SLICE``: sleep if this process has competed with others for a core.

        If the round is there, become the worker. Otherwise exit if an import holds a file lock or a CUDA context.
        """
        if monotonic() < self._paused_at + SLICE:
            return
        # Sleep by waiting for the launcher's message, so that a round that begins ends the sleep.
        if channel.has_message(self._launcher, timeout=self._priority.next_pause()):
            self._become_worker()
        else:
            self._decline_if_holding_resources()
        self._paused_at = monotonic()

    def wait(self, where: str) -> None:
        """Wait for the round, and become the worker."""
        if not channel.has_message(self._launcher, timeout=0):
            self._decline_if_holding_resources()
            self._say(channel.WAITS, where, self.sources.missing_packages()[:MOST_NAMED])
            self._watch_for_edits()
        self._become_worker()

    def decline(self, reason: str, kind: str = channel.DECLINES) -> NoReturn:
        """Exit without the program's exit handlers. The launcher starts a new process."""
        self._say(kind, reason)
        os._exit(0)

    def _watch_for_edits(self) -> None:
        """Return when the launcher has a message."""
        took = [0.0, 0.0]  # the last two looks: one alone may have checked all libraries
        while not channel.has_message(self._launcher, max(EDIT_INTERVAL, EDIT_FACTOR * min(took))):
            began = monotonic()
            if changed := self.sources.find_edit():
                self.decline(f"{changed} has changed", channel.IS_OUTDATED)
            took = [took[1], monotonic() - began]

    def _become_worker(self) -> None:
        """Turn this process into the worker: remove our patches, and take over the round's variables and outputs.

        The launcher sends two messages for that. If a new process would have imported differently, tell it so and exit.
        """
        # The first message is CHECK: is each file that the imports have used still the same?
        self._receive()
        self.undo.close()
        self._priority.restore()
        if changed := self.sources.find_change():
            self.decline(f"{changed} has changed")
        self._say(channel.CHECKED)

        # The second one has the round's variables and four descriptors: the two pipes that have been our stdout and
        # stderr so far, and the worker's real stdout and stderr.
        variables, files = self._receive()
        printed, outputs = files[:2], files[2:]
        self._decline_if_round_differs(variables, outputs)

        self.round.values = variables
        os.environ.update(variables)
        for pipe, output in zip(printed, outputs, strict=True):
            _redirect(pipe, output)
        api = sys.modules.get(WORKER_API)
        if api and _has_reached_its_variables(api):
            importlib.reload(api)

        self._disarm_kill_pipe()
        self._say(channel.STARTS)
        self._wait_until_start_is_logged()
        self._launcher.close()
        for descriptor in (*files, self._kill_pipe):
            os.close(descriptor)
        self.is_worker = True

    def _disarm_kill_pipe(self) -> None:
        """Let this process survive when the launcher closes the kill pipe, as it does for each new worker.

        The launcher has set the flag O_ASYNC on the pipe, so that the kernel sends SIGKILL when the other end closes.
        """
        no_flags = 0
        fcntl.fcntl(self._kill_pipe, fcntl.F_SETFL, no_flags)

    def _wait_until_start_is_logged(self) -> None:
        """Wait until the launcher closes its socket, which it does after its log line. Go on anyway at the timeout."""
        channel.has_message(self._launcher, timeout=LOG_SECONDS)  # a closed socket ends this wait as a message does

    def _decline_if_round_differs(self, variables: Mapping[str, str], outputs: Sequence[int]) -> None:
        """Exit if the imports would have had another result in this round."""
        if any(os.isatty(outputs[index]) != self._terminals[index] for index in self._guessed):
            self.decline("an import has asked whether the output is a terminal, and that has changed")
        if _has_children():
            self.decline("an import has started a process, which lacks the variables of the round")
        if surprise := self.round.find_surprise(variables):
            self.decline(surprise)

    def _receive(self) -> tuple[Any, list[int]]:
        message, files = channel.receive(self._launcher)
        if message is None:  # the launcher has ended
            os._exit(0)
        return message, files

    def _say(self, kind: str, text: str = "", missing: Sequence[str] = ()) -> None:
        try:
            channel.send(self._launcher, (kind, text, missing))
        except OSError:  # the launcher has ended
            os._exit(0)

    def _guess_terminal(self, is_terminal: Callable[[int], bool], descriptor: int) -> bool:
        if self.is_worker or descriptor not in (1, 2):
            return is_terminal(descriptor)
        self._guessed.add(descriptor - 1)
        return self._terminals[descriptor - 1]

    def _decline_if_holding_resources(self) -> None:
        """Exit if native code has taken what the running worker may need: a lock, or GPU memory for a CUDA context."""
        for file in _locked_files():
            if not self.sources.is_temporary(file):
                self.decline(f"an import locks {file}", channel.NEVER)
        if _has_cuda_context():
            self.decline("an import initialises CUDA", channel.NEVER)


def _has_reached_its_variables(worker_api: object) -> bool:
    """Whether the import of ``WORKER_API`` has come far enough to read the round's variables, and so needs a reload.

    The module first imports its functions, such as ``progress``, and then reads the variables. Without that function,
    its import is still running, and will find the real values.
    """
    return hasattr(worker_api, "progress")


def _has_cuda_context() -> bool:
    is_initialized = getattr(sys.modules.get("torch.cuda"), "is_initialized", None)  # its import may not have ended
    if is_initialized is not None and is_initialized():
        return True
    return guesses.CUDA_DEVICE in Path("/proc/self/maps").read_bytes()  # another library may have made one


def _stop_ignoring_signals() -> None:
    """Stop ignoring the signals that torch's launcher handles, except SIGHUP, as in a worker that starts normally.

    torch sets its handlers just before it starts workers, so those do not inherit that these signals were ignored.
    """
    for name in os.environ.get("TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGTERM,SIGINT,SIGHUP,SIGQUIT").split(","):
        number = signal.Signals.__members__.get(name.strip())
        if not number or number == signal.SIGHUP:
            continue
        if signal.getsignal(number) == signal.SIG_IGN:
            default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
            signal.signal(number, default)


def _locked_files() -> Iterator[str]:
    for descriptor in set(os.listdir("/proc/self/fd")) - {"0", "1", "2"}:
        with suppress(OSError):  # that of the listing is closed
            if b"\nlock:" in Path("/proc/self/fdinfo", descriptor).read_bytes():
                yield os.readlink(f"/proc/self/fd/{descriptor}").removesuffix(" (deleted)")


def _has_children() -> bool:
    """Whether this process has children, and none of them has ended. It reaps none."""
    try:
        return os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None
    except ChildProcessError:
        return False


def _redirect(pipe: int, output: int) -> None:
    """Let all that writes into ``pipe`` write to ``output``, and pass on what the imports have printed."""
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # that of the listing is closed
            if descriptor != pipe and os.path.sameopenfile(descriptor, pipe):
                os.dup2(output, descriptor, inheritable=os.get_inheritable(descriptor))
    with suppress(OSError), open(output, "wb", closefd=False) as file:
        file.write(os.read(pipe, channel.MOST_PRINTED))
