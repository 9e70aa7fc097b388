"""One standby, as its launcher sees it.

A pipe kills it when the launcher ends. ``channel`` describes the messages between the two.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from time import monotonic
from typing import NamedTuple

from rdzv_core.text import mask_output
from rdzv_warm import channel

SITE = Path(__file__).parent / "standby" / "site"
"""A Python with this folder on its path becomes a standby."""

ANSWER_SECONDS = 5.0
"""How long a standby may need to answer. It looks for a message between any two imports."""

_LONGEST_QUOTE = 200
"""So many characters of a standby's last line go into the log."""

EXIT_SECONDS = 1.0
"""How long to wait for a process that ends. It may be stuck in the kernel."""


class Command(NamedTuple):
    """How torch starts a worker."""

    arguments: tuple[str, ...]
    environment: Mapping[str, str]
    terminals: tuple[bool, ...]
    """Whether stdout and stderr are terminals."""


class Unusable(Exception):
    """A standby cannot become the worker.

    With ``is_permanent``, the next ones could not either. With ``is_transient``, a new one probably could.
    """

    def __init__(self, reason: str, *, is_permanent: bool = False, is_transient: bool = False) -> None:
        super().__init__(reason)
        self.is_permanent = is_permanent
        self.is_transient = is_transient


def find_obstacle(arguments: Sequence[object]) -> str:
    """Say why a command cannot have a standby; empty if it can."""
    if not _runs_script_or_module(arguments):
        return "a standby needs a script or -m, without --no-python, --run-path and PYTHON_EXEC"

    # A Python that skips our sitecustomize would not wait, but run the whole program.
    probe = [sys.executable, "-c", "import sys; print(sys.modules['sitecustomize'].__file__)"]
    found = subprocess.run(probe, env=_with_site(os.environ), capture_output=True, check=False).stdout
    return "" if os.fsencode(SITE) in found else "this Python does not take sitecustomize from PYTHONPATH"


def _runs_script_or_module(arguments: Sequence[object]) -> bool:
    """Whether this is torch's usual command: ``python -u SCRIPT`` or ``python -u -m MODULE``, with our own Python."""
    if tuple(arguments[:2]) != (sys.executable, "-u"):
        return False
    return arguments[2] == "-m" or not str(arguments[2]).startswith("-")


class StandbyProcess:
    """Starts a standby for ``command``.

    Raises:
        OSError: It cannot be started.
    """

    def __init__(self, command: Command) -> None:
        self.ready_at: float | None = None
        self.missing: list[str] = []
        """Once it is ready: the packages that it has not imported."""
        self.command = command
        self._check_deadline: float | None = None
        """The deadline for its answer, once it was asked to check its files."""
        self._inherited = _inherited()
        """The launcher's settings at this start, such as its working folder."""

        # ``theirs`` closes our copies of the standby's ends after this block. ``ours`` closes our own ends only if the
        # start fails; otherwise ``_files`` takes them over.
        with ExitStack() as ours, ExitStack() as theirs:
            self._channel, other_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
            ours.enter_context(self._channel)
            theirs.enter_context(other_end)
            # After socket.setdefaulttimeout(), a new socket is non-blocking. The standby expects a blocking one.
            os.set_blocking(other_end.fileno(), True)
            kill_pipe, _ = _pipe(reader=theirs, writer=ours)

            # What the imports print stays in these pipes, until the worker's real outputs are known.
            printed_out, stdout = _pipe(reader=ours, writer=theirs)
            printed_err, stderr = _pipe(reader=ours, writer=theirs)
            self._printed = printed_out, printed_err
            for pipe in self._printed:
                os.set_blocking(pipe, False)
                with suppress(OSError):  # if the kernel refuses, the pipe keeps its default size
                    fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, channel.MOST_PRINTED)

            self._process = subprocess.Popen(
                command.arguments,
                env=_standby_environment(command, other_end.fileno(), kill_pipe),
                stdout=stdout,
                stderr=stderr,
                pass_fds=(other_end.fileno(), kill_pipe),
                start_new_session=True,
            )
            _kill_at_end_of(kill_pipe, group=self._process.pid)
            self._files = ours.pop_all()

    @property
    def is_ready(self) -> bool:
        """Whether it has imported what it can."""
        return self.ready_at is not None

    def measure_size(self) -> int:
        """Return the bytes of memory that it shares with no other process; 0 if it has ended."""
        try:
            _, resident, shared, *_ = map(int, Path(f"/proc/{self._process.pid}/statm").read_text().split())
        except OSError, ValueError:
            return 0
        return (resident - shared) * os.sysconf("SC_PAGE_SIZE")

    def news(self) -> str:
        """Return where the standby waits, if it has become ready since the last call.

        Raises:
            Unusable: It has ended.
        """
        if self._check_deadline is not None:  # the next messages are for become()
            return ""
        if not channel.has_message(self._channel, 0):
            return ""
        _, where = self._receive()
        return where

    def begin_check(self) -> None:
        """Let the standby check its files. Call :meth:`become` next."""
        if self._check_deadline is None:
            self._check_deadline = monotonic() + ANSWER_SECONDS
            self._send(channel.CHECK)

    def become(
        self, command: Command, outputs: Sequence[int], announce: Callable[[], object] = lambda: None
    ) -> subprocess.Popen[bytes]:
        """Turn the standby into the worker of ``command``, with these stdout and stderr.

        ``announce`` is called just before the worker goes on.

        Raises:
            Unusable: It would differ from a new process, has ended, or does not answer.
        """
        self._require_same_start(command)

        # The standby checks that none of the files that it has imported has changed.
        self.begin_check()
        assert self._check_deadline is not None
        self._await(channel.CHECKED, self._check_deadline)

        # It then takes over the round's variables, and copies what its imports have printed to the real outputs.
        variables = {name: value for name, value in command.environment.items() if channel.is_of_the_round(name)}
        self._send(variables, [*self._printed, *outputs])
        self._await(channel.STARTS, monotonic() + ANSWER_SECONDS)

        announce()
        self._files.close()  # the worker goes on when the channel closes
        return self._process

    def kill(self) -> None:
        """End the standby, and the processes that its imports have started."""
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._await_exit()
        self._files.close()

    def _require_same_start(self, command: Command) -> None:
        """Raise :class:`Unusable` if a new process for ``command`` would start differently than the standby did."""
        if command.arguments != self.command.arguments:  # torch would change them again in each later round
            raise Unusable("torch changes their command, as with --numa-binding", is_permanent=True)

        variable = _first_difference(_lasting(command.environment), _lasting(self.command.environment))
        if variable is not None:
            raise Unusable(f"the variable {variable} has changed")

        setting = _first_difference(_inherited(), self._inherited)
        if setting is not None:
            raise Unusable(f"the launcher has changed its {setting}")

    def _send(self, message: object, files: Sequence[int] = ()) -> None:
        with suppress(OSError):  # it has ended, and may have said why
            channel.send(self._channel, message, files)

    def _await(self, kind: str, deadline: float) -> None:
        while channel.has_message(self._channel, max(0.0, deadline - monotonic())):
            received, _ = self._receive()
            if received == kind:
                return
        raise Unusable(f"its standby has not answered for {ANSWER_SECONDS:g} s")

    def _receive(self) -> tuple[str, str]:
        """Return the kind and the text of the next message, and note it if the standby has become ready.

        Raises:
            Unusable: The standby has ended or gives up. A new one is worth a try if this one was ready, because the
                imports then work, or if it was killed from outside, or if a file has changed.
        """
        message, _ = channel.receive(self._channel)

        if message is None:  # it has ended without a message
            text = self._describe_exit()
            was_killed = (self._process.returncode or 0) < 0  # a negative status means a signal
            raise Unusable(mask_output(text, os.environ), is_transient=self.is_ready or was_killed)

        kind, text, missing = message
        # The standby exits after each of these. IS_OUTDATED: a file has changed. NEVER: no later standby can work.
        if kind in (channel.DECLINES, channel.IS_OUTDATED, channel.NEVER):
            is_transient = kind == channel.IS_OUTDATED or self.is_ready
            raise Unusable(mask_output(text, os.environ), is_permanent=kind == channel.NEVER, is_transient=is_transient)
        if kind == channel.WAITS:  # it has imported what it can
            self.ready_at = monotonic()
            self.missing = missing
        return kind, text

    def _await_exit(self) -> None:
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(EXIT_SECONDS)

    def _describe_exit(self) -> str:
        """Say that the standby has ended, with its status and the beginning of its last line on stderr."""
        self._await_exit()
        text = "its standby has ended"
        if status := self._process.returncode:
            text += f" with status {status}"

        with suppress(BlockingIOError):  # it has printed nothing
            _, stderr = self._printed
            lines = os.read(stderr, channel.MOST_PRINTED).decode(errors="replace").splitlines()
            if lines:
                text += f" ({mask_output(lines[-1], os.environ)[:_LONGEST_QUOTE]})"
        return text


def _standby_environment(command: Command, launcher: int, kill_pipe: int) -> dict[str, str]:
    """Return the worker's environment without the round's variables, and with the arguments for ``sitecustomize``."""
    names_of_round = [name for name in command.environment if channel.is_of_the_round(name)]
    arguments = [command.environment.get("PYTHONPATH"), launcher, kill_pipe, command.terminals, *names_of_round]
    return {**_with_site(_lasting(command.environment)), channel.VARIABLE: json.dumps(arguments)}


def _lasting(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that are the same in each round."""
    return {name: value for name, value in environment.items() if not channel.is_of_the_round(name)}


def _with_site(environment: Mapping[str, str]) -> dict[str, str]:
    path = [str(SITE), environment.get("PYTHONPATH")]
    return {**environment, "PYTHONPATH": os.pathsep.join(filter(None, path))}


def _first_difference(new: dict[str, str], old: dict[str, str]) -> str | None:
    """Return a key whose value differs, or that only one of them has."""
    return min((key for key, _ in new.items() ^ old.items()), default=None)


def _inherited() -> dict[str, str]:
    """Return what a new child would inherit from this thread."""
    return {
        "working folder": os.readlink("/proc/self/cwd"),
        "resource limits": Path("/proc/self/limits").read_text(),
        "CPU affinity": str(sorted(os.sched_getaffinity(0))),
        "priority": str(os.getpriority(os.PRIO_PROCESS, 0)),
    }


def _pipe(reader: ExitStack, writer: ExitStack) -> tuple[int, int]:
    """Return both ends of a new pipe. Each is closed with its stack."""
    read_end, write_end = os.pipe()
    reader.callback(os.close, read_end)
    writer.callback(os.close, write_end)
    return read_end, write_end


def _kill_at_end_of(pipe: int, group: int) -> None:
    """Let the kernel kill a process group when the writer of this pipe ends, or closes it.

    A parent-death signal would reach only one process, and would come when the thread that started it ends.
    """
    fcntl.fcntl(pipe, fcntl.F_SETOWN, -group)
    fcntl.fcntl(pipe, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(pipe, fcntl.F_SETFL, os.O_ASYNC)
