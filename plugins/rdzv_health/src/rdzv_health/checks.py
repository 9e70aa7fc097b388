"""Runs the checks of one node, all at once.

Each check is a process, because a call on a hung file system or a broken driver never returns, and a thread could not
be killed then. A check exits with 0 if all is well, and with 75 (``EX_TEMPFAIL``) if the fault may be temporary. The
last line of its output says what it found.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from rdzv_core.backend import Finding
from rdzv_core.errors import visible
from rdzv_core.kit.backoff import Backoff
from rdzv_core.options import OptionValues
from rdzv_core.text import clean, mask_output
from rdzv_health.options import size_of

logger = logging.getLogger("rdzv_core.health")

FIRST_PAUSE = 0.5
LONGEST_PAUSE = 2.0
"""Seconds before a check is run again."""
LONGEST_LINE = 2000
"""Bytes of a check's last line."""


def check_node(values: OptionValues, *, retry_for: float = 0.0, was_fit: bool = False) -> list[Finding]:
    """Run the checks that the options turn on. Each try ends within ``health_timeout``.

    Args:
        values: The options.
        retry_for: Seconds for which failed checks are run again, as long as all faults may be temporary.
        was_fit: The checks have succeeded before, so any failure of the user's command may be temporary.

    Raises:
        OptionError: A size is wrong.
    """
    always_retried = ["command"] if was_fit else []
    return _run(dict(_commands(values)), values["health_timeout"], retry_for, always_retried)


def fabric_id(values: OptionValues) -> str:
    """The NVLink domain of this node; empty if it has none. Waits for a fabric that is starting."""
    commands = {"fabric": _own_program("gpus", "fabric")}
    (finding,) = _run(commands, values["health_timeout"], values["health_retry_timeout"])
    return finding.text if finding.level == "ok" else ""


def describe_faults(findings: Collection[Finding]) -> str:
    """The failed checks in one line; empty if there are none."""
    return "; ".join(f"{finding.check}: {finding.text}" for finding in findings if finding.level == "failure")


def _commands(values: OptionValues) -> Iterator[tuple[str, list[str]]]:
    """Yield the name and the command line of each check that the options turn on."""
    if values["health_command"]:
        yield "command", ["/bin/sh", "-c", values["health_command"]]
    if values["health_memory"]:
        needed = size_of(values, "health_memory")
        yield "memory", _own_program("host", "memory", needed)
    if values["health_shm"]:
        needed = size_of(values, "health_shm")
        yield "shm", _own_program("host", "space", needed, "/dev/shm")  # noqa: S108 - not written to
    if values["health_disk"]:
        needed = size_of(values, "health_disk")
        yield "disk", _own_program("host", "space", needed, values["health_disk_path"])

    folders = values["health_folders"] or ""
    for part in folders.split(":"):
        if folder := clean(part):  # trims the text; an empty part names no folder
            yield f"folder {folder}", _own_program("host", "folder", folder)

    if values["health_gpus"]:
        counts = [values["health_gpus"]]
        if values["health_nvlinks"] is not None:  # without this number, the check compares the GPUs with each other
            counts.append(values["health_nvlinks"])
        yield "GPUs", _own_program("gpus", *counts)


def _own_program(program: str, *arguments: object) -> list[str]:
    """Return the command line that runs a module of this package."""
    return [sys.executable, str(Path(__file__).with_name(f"{program}.py")), *map(str, arguments)]


def _run(
    commands: Mapping[str, list[str]], timeout: float, retry_for: float, always_retried: Collection[str] = ()
) -> list[Finding]:
    """Run the checks, and retry the failed ones for up to ``retry_for`` seconds. Return the last finding of each.

    ``always_retried`` names the checks whose failures count as temporary, whatever their exit status is.
    """
    findings: dict[str, Finding] = {}
    deadline = time.monotonic() + retry_for
    backoff = Backoff(FIRST_PAUSE, LONGEST_PAUSE)
    while True:
        is_first_try = not findings
        checks = {name: _Check(name, command, timeout) for name, command in commands.items()}
        try:
            findings |= {name: check.finding() for name, check in checks.items()}  # waits for each check
        finally:
            for check in checks.values():
                check.kill()

        failed = [name for name in commands if findings[name].level == "failure"]
        # A retry is useful only if all faults may go away, since a single one keeps the node out.
        lasting = [name for name in failed if not checks[name].may_be_temporary]
        can_recover = all(name in always_retried for name in lasting)
        time_left = deadline - time.monotonic()
        should_retry = bool(failed) and can_recover and time_left > 0
        if not should_retry:
            return list(findings.values())

        if is_first_try:  # warn only once
            faults = describe_faults(findings.values())
            logger.warning("A check has failed (%s). Retrying for %.0f s.", faults, time_left)
        time.sleep(min(backoff.next(), time_left))
        commands = {name: commands[name] for name in failed}


class _Check:
    """One running check.

    A thread reads its output and waits for its exit. So the caller does not hang if the process survives even SIGKILL.
    """

    def __init__(self, name: str, command: list[str], timeout: float) -> None:
        self._name = name
        self._timeout = timeout
        self.may_be_temporary = False
        """Whether a failure of this check is worth a retry. It is known once :meth:`finding` has returned."""
        self._deadline = time.monotonic() + timeout
        self._last_line = b""

        # In a session of its own, so that kill() also reaches the processes that the check starts.
        self._process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True
        )
        self._reader = threading.Thread(target=self._read, name="rdzv-health", daemon=True)
        self._reader.start()

    def _read(self) -> None:
        with self._process as process:
            assert process.stdout is not None
            while line := process.stdout.readline(LONGEST_LINE):
                if line.strip():
                    self._last_line = line

    def finding(self) -> Finding:
        """Wait for the check until its timeout, and set ``may_be_temporary``."""
        self._reader.join(max(0.0, self._deadline - time.monotonic()))
        status = self._process.poll()
        has_timed_out = status is None
        self.may_be_temporary = has_timed_out or status == os.EX_TEMPFAIL

        if has_timed_out:
            text = f"no answer within {self._timeout:g} s"
        else:
            last_line = self._last_line.decode(errors="replace").strip()
            printable_line = visible(mask_output(last_line, os.environ))
            text = printable_line or f"exit status {status}"
        return Finding(level="ok" if status == 0 else "failure", check=self._name, text=text)

    def kill(self) -> None:
        """End the check and the processes that it has started, unless it is over."""
        if self._reader.is_alive():
            with suppress(OSError):
                os.killpg(self._process.pid, signal.SIGKILL)
