"""A stand-in for a kernel that shows other files in ``/proc`` than the real one."""

from __future__ import annotations

import io
import os
from collections import Counter
from typing import Any

import pytest

from rdzv_launcher.proc import processes, system_calls


class Kernel:
    """Replaces files of all processes, as the launcher's code in this process reads them."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.files: dict[str, bytes | OSError] = {}
        """By the name of a file, its content or the error of a read."""
        self.read_counts: Counter[str] = Counter()

        monkeypatch.setattr(system_calls, "_started_by_refused_pid", {})
        for module in (processes, system_calls):
            monkeypatch.setattr(module, "open", self._open, raising=False)

    def hide_wchan(self) -> None:
        """Name no function for a waiting process, as Debian 11's Linux 5.10 does. Skip where nothing else shows it."""
        is_known_processor = os.uname().machine in system_calls._MACHINES
        if not is_known_processor or not processes.read("self/syscall"):
            pytest.skip("needs the system calls in /proc")
        self.files["wchan"] = b"0"

    def _open(self, path: str, *args: Any, **kwargs: Any) -> Any:
        name = os.path.basename(path)
        self.read_counts[name] += 1
        if name not in self.files:
            return open(path, *args, **kwargs)

        content = self.files[name]
        if isinstance(content, OSError):
            raise content
        return _File(content)


class _File(io.BytesIO):
    readall = io.BytesIO.read
