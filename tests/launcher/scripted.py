"""Small real processes that do what a test says, and nothing in between."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from ast import literal_eval
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from rdzv_testing.suite import eventually

from rdzv_launcher.proc import processes

PROGRAM = """import os, signal, sys
def wait():
    while True: signal.pause()
def fork(then=wait, first=lambda: None):
    reader, writer = os.pipe()
    if not (pid := os.fork()):
        first(); os.write(writer, b'.'); then(); os._exit(0)
    os.read(reader, 1)
    return pid
def connect():
    import socket
    with socket.create_server(('127.0.0.1', 0)) as server:
        return socket.create_connection(server.getsockname()), server.accept()[0]
for line in sys.stdin: answer = None; exec(line); print(repr(answer), flush=True)
"""

SHELL = ("sh", "-c", 'trap "exit 0" USR1; exec 3<&0; "$@" <&3 & wait $!', "sh")
"""A wrapper without ``exec``. SIGUSR1 ends it with status 0."""


def await_state(pid: int, state: str) -> None:
    """Wait until a process has a state in which it does not run. It sets that just before it leaves the CPU."""

    def has_state() -> bool:
        return processes.stat(pid).state == state and not processes.read(f"{pid}/syscall").startswith(b"running")

    eventually(f"process {pid} is in state {state}", has_state, every=0.002)


def await_end(*pids: int) -> None:
    eventually(f"{pids} have ended", lambda: not any(map(processes.is_alive, pids)), every=0.002)


def end(pid: int, number: int = signal.SIGKILL) -> None:
    """End a process, and leave its status to its parent."""
    os.kill(pid, number)
    await_end(pid)


class ScriptedProcess:
    """A Python that runs each line that it gets, and is blocked in a read otherwise.

    ``process`` is what the test has started, and ``pid`` is the Python, which may be below a ``wrapper``. With a
    ``rank``, it is a worker of the run ``job``, and imports our module.
    """

    def __init__(
        self, stack: ExitStack, folder: Path, *wrapper: str, rank: int | None = None, new_session: bool = True
    ) -> None:
        self._stack = stack
        self.error_file = str(folder / f"error-{rank}.json")
        variables = {"TORCHELASTIC_RUN_ID": "job", "RANK": str(rank), "TORCHELASTIC_ERROR_FILE": self.error_file}
        flags = ["-S"] if rank is None else []  # it saves most of the start, but a worker needs our package

        with (folder / "log").open("a") as log:
            self.process = subprocess.Popen(
                [*wrapper, sys.executable, *flags, "-c", PROGRAM],
                cwd=folder,
                env=os.environ | variables,
                text=True,
                start_new_session=new_session,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )
        stack.enter_context(self.process)
        stack.callback(self.process.kill)

        self.pid = self.process.pid
        if wrapper:
            self.pid = self.own(self.get("os.getpid()"))
        self.do("pass" if rank is None else "from rdzv_launcher import worker; worker.attach()")

    def tell(self, line: str) -> None:
        """Give it a line that does not return."""
        print(line, file=self.process.stdin, flush=True)

    def do(self, line: str) -> Any:
        self.tell(line)
        answer = literal_eval(self.process.stdout.readline())
        await_state(self.pid, "S")
        return answer

    def get(self, expression: str) -> Any:
        return self.do(f"answer = {expression}")

    def fork(self, arguments: str = "") -> int:
        """Return a new child. It has called ``first``, and calls ``then``, which waits by default."""
        return self.own(self.get(f"fork({arguments})"))

    def own(self, pid: int) -> int:
        """Let a descendant end with the test."""
        if found := processes.stat(pid):
            self._stack.callback(self._remove, pid, found.start_ticks)
        return pid

    def _remove(self, pid: int, started: int) -> None:
        processes.send(pid, started, signal.SIGKILL)
        with suppress(ChildProcessError):  # it is our child only if we have adopted it
            os.waitpid(pid, 0)
