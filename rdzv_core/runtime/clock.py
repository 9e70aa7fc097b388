"""The real clock for the engine."""

from __future__ import annotations

import time
from functools import lru_cache


class Clock:
    """The clock of this machine; tests and the simulator have their own."""

    monotonic = staticmethod(time.monotonic)

    def wall(self) -> str:
        """The time of day as text, for people: UTC, to the millisecond."""
        second, milliseconds = divmod(time.time_ns() // 1_000_000, 1000)
        return f"{_text_of(second)}.{milliseconds:03} UTC"


@lru_cache(maxsize=1)
def _text_of(second: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(second))
