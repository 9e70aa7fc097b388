"""A headless Chromium that runs JavaScript for a test. It speaks the DevTools protocol over two pipes."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

OPTIONS = (
    "--headless",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--remote-debugging-pipe",
)
START = """
import os, sys
os.dup2(int(sys.argv[1]), 103)
os.dup2(int(sys.argv[2]), 104)
os.dup2(103, 3)
os.dup2(104, 4)
os.closerange(5, 105)
os.execv(sys.argv[3], sys.argv[3:])
"""
"""Chromium reads from 3 and writes to 4."""
PAGE_REPLACED = re.compile("navigated|context", re.IGNORECASE)
"""In the error for a command that came while one page gave way to the next."""


class Browser:
    """Opens one page. It ends with this process, since its pipes end."""

    def __init__(self, url: str, folder: Path) -> None:
        its_input, self._commands = os.pipe()
        answers, its_output = os.pipe()
        program = [shutil.which("chromium"), *OPTIONS, f"--user-data-dir={folder}", "about:blank"]
        if os.geteuid() == 0:
            program.insert(1, "--no-sandbox")
        self._process = subprocess.Popen(
            [sys.executable, "-c", START, str(its_input), str(its_output), *program],
            pass_fds=(its_input, its_output),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        os.close(its_input)
        os.close(its_output)
        self._answers = os.fdopen(answers, "rb")
        self._session: dict[str, str] = {}
        self._last = 0
        target = self.do("Target.createTarget", url=url)["targetId"]
        self._session = {"sessionId": self.do("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]}

    def do(self, method: str, **params: Any) -> dict[str, Any]:
        """Send a command, and wait for its answer."""
        self._last += 1
        command = {"id": self._last, "method": method, "params": params, **self._session}
        os.write(self._commands, json.dumps(command).encode() + b"\0")
        while True:
            message = bytearray()
            while (byte := self._answers.read(1)) != b"\0":
                assert byte, "Chromium has ended"
                message += byte
            answer = json.loads(message)
            if answer.get("id") == self._last:
                if PAGE_REPLACED.search(str(answer.get("error"))):
                    return self.do(method, **params)
                assert "result" in answer, answer
                return answer["result"]

    def evaluate(self, script: str) -> Any:
        """The value of a JavaScript expression on the page."""
        return self.do("Runtime.evaluate", expression=script, returnByValue=True)["result"].get("value")

    def close(self) -> None:
        os.close(self._commands)
        self._answers.close()
        self._process.wait(60)
