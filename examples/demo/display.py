"""What the demo shows: lines that tell the story, and under them, on a terminal, how far the training is."""

from __future__ import annotations

import json
import shutil
import sys
import time
from typing import Any

BAR_WIDTH = 24
CLEAR_REST_OF_LINE = "\x1b[K"
REPORT_EVERY = 5.0
"""Seconds between two lines of progress where there is no terminal to draw a bar on."""


class Display:
    """Tells what happens, to people or, with ``as_json``, to programs: one JSON object per line."""

    def __init__(self, *, as_json: bool = False) -> None:
        self._began = time.monotonic()
        self._as_json = as_json
        self._has_bar = sys.stdout.isatty() and not as_json
        self._reported_at = self._began
        self._reported_step = 0

    def tell(self, what: str, sentence: str, **facts: Any) -> None:
        """Say that something happened; ``facts`` are for programs."""
        elapsed = time.monotonic() - self._began
        if self._as_json:
            print(json.dumps({"t": round(elapsed, 2), "event": what, "text": sentence, **facts}), flush=True)
        else:
            self._erase_bar()
            print(f"{elapsed:6.1f} s  {what:<8} {sentence}", flush=True)

    def progress(self, step: int, steps: int, loss: float, accuracy: float | None, world: int) -> None:
        """Say how far the training is: drawn over itself on a terminal, else now and then a line."""
        accuracy_text = "" if accuracy is None else f"  accuracy {accuracy:.0%}"
        nodes = "node" if world == 1 else "nodes"
        text = f"step {step:>3}/{steps}  loss {loss:.2f}{accuracy_text}  {world} {nodes}"

        if self._has_bar:
            self._draw_bar(BAR_WIDTH * step // steps, text)
        elif step > self._reported_step and time.monotonic() - self._reported_at > REPORT_EVERY:
            self._reported_at = time.monotonic()
            self._reported_step = step
            self.tell("training", text, step=step, steps=steps, loss=loss, accuracy=accuracy, world=world)

    def close(self) -> None:
        """Leave the terminal clean."""
        self._erase_bar()

    def _draw_bar(self, filled: int, text: str) -> None:
        bar = "#" * filled + "." * (BAR_WIDTH - filled)
        line = f"          [{bar}]  {text}"
        width = shutil.get_terminal_size().columns - 1  # a line that wraps could not be drawn over
        print(f"\r{line[:width]}{CLEAR_REST_OF_LINE}", end="", flush=True)

    def _erase_bar(self) -> None:
        if self._has_bar:
            print(f"\r{CLEAR_REST_OF_LINE}", end="", flush=True)
