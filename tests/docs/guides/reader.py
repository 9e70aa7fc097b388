"""Follows a guide as its reader does: saves its files, types its commands, and waits for the lines that it shows.

The title of a fenced block says what it is:

- ``python title="train.py"``: a file to save.
- ``console title="Terminal 1"``: ``$`` begins a command for the shell of that name. The other lines must appear in
  that shell, in this order. A block without a command shows what the last one goes on to print.
- A block without a title is a fragment, and is not run.

In a line of output, ``...`` stands for any text. Lines that the page leaves out may come anywhere. A launcher and
its workers write at the same time, so the order counts only among the lines of each.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

from tests.jobs import milestones
from tests.jobs.fork_server import begin_like_a_command
from tests.jobs.launcher import MARK

ROOT = Path(__file__).parents[3]

PATIENCE = 300.0
"""Seconds after which a reader gives up a line. A standby yields its core to all others, and may need minutes."""

LOOKS = ("rdzv show ", "rdzv history ", "rdzv list ")
"""Commands that only read. A reader who was too early types them again."""

ON_A_TERMINAL = (
    f"COLUMNS=9999 LINES=99 NO_COLOR=1 '{sys.executable}' -c "
    "'import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))' "
)
"""Goes before such a command, because a pipe gets another layout. No line is broken."""

VARYING = re.compile(
    r"""
    \d{4}-\d\d-\d\d\ \d\d:\d\d(:\d\d([.,]\d+)?)?  # a time
    | \b\d+(\.\d+)?\ (s|min|times)\b              # a measurement
    | \b[0-9a-f]{12}\b(\ \d+)?                    # the id of a node; in a table, with its process id
    | (?<=127\.0\.0\.\d\ )\S+(?=\ (running|slow)\ )  # the name of a host in a table
    | (?<=[Ss]tep\ )[1-9][\d,]*                   # any step but 0
    | step-\d{9}-\d{16}                           # a checkpoint
    | (?<=loss\ )\d\.\d+                          # it depends on the processor
    | (?<=[\ (])/[\w./-]*/                        # the folder of a file
    """,
    flags=re.VERBOSE,
)
"""What differs from run to run."""

EXAMPLE_HOST = re.compile(r"[\w.-]+\.example\b")
"""A host that the reader of a page replaces with their own."""


class Block(NamedTuple):
    language: str
    title: str
    text: str


def blocks(page: str, heading: str = "") -> list[Block]:
    """Return the fenced blocks of a page, or those from ``heading`` to the next heading."""
    text = (ROOT / page).read_text()
    if heading:
        _, below = re.split(rf"^##+ {re.escape(heading)}\n", text, flags=re.MULTILINE)
        text = re.split(r"^##+ ", below, flags=re.MULTILINE)[0]
    found = re.findall(r'^```(\w+)(?: title="([^"]+)")?\n(.*?)^```', text, flags=re.MULTILINE | re.DOTALL)
    return [Block(*parts) for parts in found]


def with_endpoint(text: str, example: str, endpoint: str) -> str:
    """Replace the endpoint that a page gives as an example. Fail if the page has changed it, or has another."""
    assert example in text, f"the page no longer has {example}"
    replaced = text.replace(example, endpoint)
    expect_no_example_host(replaced)
    return replaced


def expect_no_example_host(text: str) -> None:
    hosts = EXAMPLE_HOST.findall(text)
    assert not hosts, f"the test has not replaced {', '.join(hosts)}"


def is_shown(shown: str, printed: str) -> bool:
    """Whether a line of a page is this line of a terminal, up to what differs from run to run."""
    shown, printed = (VARYING.sub("#", " ".join(line.split())) for line in (shown, printed))
    return re.fullmatch(".*".join(re.escape(part.strip()) for part in shown.split("...")), printed) is not None


class Terminal:
    """One shell, with all that it has printed."""

    def __init__(self, log: Path, folder: Path, environment: dict[str, str]) -> None:
        self._log, self._prompts = log, log.with_suffix(".prompts")
        self._prompts.touch()
        self._typed = 0
        self._read = {True: 0, False: 0}
        """The lines read so far of the launcher (True), and of other processes."""
        self.last_command = ""
        with log.open("ab") as output:
            self.shell = subprocess.Popen(
                ["bash"],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                cwd=folder,
                env=environment,
                start_new_session=True,
                preexec_fn=begin_like_a_command,
            )

    def lines(self) -> list[str]:
        return self._log.read_text(errors="replace").split("\n")[:-1]

    def is_ready(self) -> bool:
        """Whether the last command has returned."""
        return len(self._prompts.read_text()) == self._typed

    def type(self, command: str) -> None:
        """Start a command. Only what is printed from now on counts as its output."""
        assert self.shell.stdin is not None
        self._typed, self.last_command = self._typed + 1, command
        self._read = dict.fromkeys(self._read, len(self.lines()))
        if f"{command.strip()} ".startswith(LOOKS):
            command = ON_A_TERMINAL + command
        prompt = f"last=$?; echo >>'{self._prompts}'; (exit $last)"
        self.shell.stdin.write(f"{{ {command}\n}} </dev/null\n{prompt}\n".encode())
        self.shell.stdin.flush()

    def find(self, shown: str) -> str | None:
        """Read on to the line that a page shows, and return it; None if it is not there yet."""
        is_ours = shown.startswith("[rdzv]")
        for number, line in enumerate(self.lines()[self._read[is_ours] :], self._read[is_ours]):
            if is_shown(shown, line):
                self._read[is_ours] = number + 1
                return line
        return None


class Reader:
    """Works in ``job`` below ``folder``, which has only the examples. :meth:`close` kills all that it has started."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / "job"
        shutil.copytree(ROOT / "examples", self.folder / "examples")
        self._mark = uuid.uuid4().hex
        self._terminals: dict[str, Terminal] = {}

    def follow(self, page: str, heading: str = "") -> None:
        """Do what a page says, or one of its sections."""
        titled = [block for block in blocks(page, heading) if block.title]
        assert titled, f"{page} has nothing to do under '{heading}'"
        for block in titled:
            if block.language == "console":
                self.play(block.title, block.text)
            else:
                (self.folder / block.title).write_text(block.text)

    def play(self, name: str, text: str) -> None:
        """Type the commands of a text into a terminal, and wait for its other lines."""
        terminal = self.terminal(name)
        for line in re.split(r"(?<!\\)\n", text):
            if line.startswith("$ "):
                self._wait(terminal.is_ready, f"the end of `{terminal.last_command}` in {name}")
                self._expect_no_example_host(line)
                terminal.type(line[2:])
            elif line.strip(". "):
                self.read(name, line)

    def read(self, name: str, shown: str) -> str:
        """Wait for a line in a terminal, and return it as it was printed."""
        terminal, printed = self.terminal(name), []

        def has_appeared() -> bool:
            has_ended = terminal.is_ready() and not terminal.last_command.endswith("&")
            if (line := terminal.find(shown)) is not None:
                printed.append(line)
            elif has_ended:
                assert terminal.last_command.startswith(LOOKS), f"{name} has not printed: {shown}\n{self._story()}"
                terminal.type(terminal.last_command)
            return bool(printed)

        self._wait(has_appeared, f"this line in {name}: {shown}")
        return printed[0]

    def terminal(self, name: str) -> Terminal:
        if name not in self._terminals:
            environment = {
                **os.environ,
                "OMP_NUM_THREADS": "1",
                MARK: self._mark,
            }
            self._terminals[name] = Terminal(self.folder.with_name(f"{name}.log"), self.folder, environment)
        return self._terminals[name]

    def close(self) -> None:
        def kill_the_rest() -> bool:
            left = list(self._processes())
            for process in left:
                with suppress(psutil.Error):
                    process.kill()
            return not left

        self._wait(kill_the_rest, "the end of all processes")
        for terminal in self._terminals.values():
            terminal.shell.communicate()

    def _expect_no_example_host(self, command: str) -> None:
        """Check a command, and the programs that a test has saved for it."""
        expect_no_example_host(command)
        for program in self.folder.glob("*.py"):
            if program.name in command:
                expect_no_example_host(program.read_text())

    def _processes(self) -> Iterator[psutil.Process]:
        for process in psutil.process_iter():
            with suppress(psutil.Error):  # gone meanwhile, or not ours to read
                if process.environ().get(MARK) == self._mark:
                    yield process

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        wait = milestones.begin_wait(PATIENCE, self.folder.parent)  # it has the logs of the terminals
        while not condition():
            assert not wait.is_over(), f"waited {wait.describe()} in vain for {what}\n{self._story()}"
            time.sleep(0.05)

    def _story(self) -> str:
        return "\n".join(line for name, one in self._terminals.items() for line in (f"--- {name}", *one.lines()[-40:]))
