"""Runs the checks of one node, all at once.

Each is a process: a call on a hung file system or a broken driver never returns, and no thread can be killed. A check
exits with 0 if all is well, and with 75 (``EX_TEMPFAIL``) if the fault may pass. Its last line says what it found.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from rdzv_core.backend import Finding
from rdzv_core.errors import visible
from rdzv_core.kit.backoff import Backoff
from rdzv_core.options import OptionValues
from rdzv_core.text import clean, mask_secrets
from rdzv_health.options import size_of

logger = logging.getLogger("rdzv_core.health")

FIRST_PAUSE, LONGEST_PAUSE = 0.5, 2.0
"""Seconds before a check is run again."""
LONGEST_LINE = 2000
"""Bytes of a check's last line."""


def check_node(values: OptionValues, *, retry_for: float = 0.0, was_fit: bool = False) -> list[Finding]:
    """Run the checks that the options turn on. Each try ends within ``health_timeout``.

    Args:
        values: The options.
        retry_for: Seconds for which failed checks are run again, as long as all faults may pass.
        was_fit: The checks have succeeded before, so any failure of the user's command may pass.

    Raises:
        OptionError: A size is wrong.
    """
    return _run(dict(_commands(values)), values["health_timeout"], retry_for, ["command"] if was_fit else [])


def fabric_id(values: OptionValues) -> str:
    """The NVLink domain of this node; empty if it has none. Waits for a fabric that is starting."""
    (finding,) = _run({"fabric": _probe("gpus", "fabric")}, values["health_timeout"], values["health_retry_timeout"])
    return finding.text if finding.level == "ok" else ""


def describe_faults(findings: Collection[Finding]) -> str:
    """The failed checks in one line; empty if there are none."""
    return "; ".join(f"{finding.check}: {finding.text}" for finding in findings if finding.level == "failure")


def _commands(values: OptionValues) -> Iterator[tuple[str, list[str]]]:
    if values["health_command"]:
        yield "command", ["/bin/sh", "-c", values["health_command"]]
    if values["health_memory"]:
        yield "memory", _probe("host", "memory", size_of(values, "health_memory"))
    if values["health_shm"]:
        yield "shm", _probe("host", "space", size_of(values, "health_shm"), "/dev/shm")  # noqa: S108 - not written to
    if values["health_disk"]:
        yield "disk", _probe("host", "space", size_of(values, "health_disk"), values["health_disk_path"])
    for folder in filter(None, map(clean, (values["health_folders"] or "").split(":"))):
        yield f"folder {folder}", _probe("host", "folder", folder)
    if values["health_gpus"]:
        links = values["health_nvlinks"]
        yield "GPUs", _probe("gpus", values["health_gpus"], *([] if links is None else [links]))


def _probe(program: str, *arguments: object) -> list[str]:
    return [sys.executable, str(Path(__file__).with_name(f"{program}.py")), *map(str, arguments)]


def _run(
    commands: Mapping[str, list[str]], timeout: float, retry_for: float, always_retried: Collection[str] = ()
) -> list[Finding]:
    findings: dict[str, Finding] = {}
    deadline, backoff = time.monotonic() + retry_for, Backoff(FIRST_PAUSE, LONGEST_PAUSE)
    while True:
        is_first = not findings
        checks = {name: _Check(name, command, timeout) for name, command in commands.items()}
        try:
            findings |= {name: check.finding() for name, check in checks.items()}
        finally:
            for check in checks.values():
                check.kill()
        commands = {name: command for name, command in commands.items() if findings[name].level == "failure"}
        left = deadline - time.monotonic()
        if not commands or left <= 0 or not all(checks[name].may_pass or name in always_retried for name in commands):
            return [*findings.values()]
        if is_first:
            logger.warning("A check has failed (%s). Retrying for %.0f s.", describe_faults(findings.values()), left)
        time.sleep(min(backoff.next(), left))


class _Check:
    """One running check. A thread reads its output, and waits for a process that does not end when it is killed."""

    def __init__(self, name: str, command: list[str], timeout: float) -> None:
        self._name = name
        self._timeout = timeout
        self.may_pass = False
        self._deadline = time.monotonic() + timeout
        self._last_line: deque[bytes] = deque([b""], maxlen=1)
        self._process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True
        )
        self._reader = threading.Thread(target=self._read, name="rdzv-health", daemon=True)
        self._reader.start()

    def _read(self) -> None:
        with self._process as process:
            assert process.stdout is not None
            self._last_line.extend(filter(bytes.strip, iter(partial(process.stdout.readline, LONGEST_LINE), b"")))

    def finding(self) -> Finding:
        self._reader.join(max(0.0, self._deadline - time.monotonic()))
        status = self._process.poll()
        self.may_pass = status in (None, os.EX_TEMPFAIL)
        said = mask_secrets(visible(self._last_line[0].decode(errors="replace").strip()))
        text = f"no answer within {self._timeout:g} s" if status is None else said or f"exit status {status}"
        return Finding(level="ok" if status == 0 else "failure", check=self._name, text=text)

    def kill(self) -> None:
        if self._reader.is_alive():
            with suppress(OSError):
                os.killpg(self._process.pid, signal.SIGKILL)
