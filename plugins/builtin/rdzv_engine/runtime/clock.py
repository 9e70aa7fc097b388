"""The real clock for the engine."""

from __future__ import annotations

import time
from functools import lru_cache


class Clock:
    """The clock of this machine; tests and the simulator have their own."""

    monotonic = staticmethod(time.monotonic)

    def wall(self) -> str:
        """The time of day as text, for people: UTC, to the millisecond."""
        return _text_of(time.time_ns() // 1_000_000)


def time_of_day(moment: float) -> str:
    """Return an earlier ``time.monotonic()`` as text, in UTC and whole seconds."""
    age = time.monotonic() - moment
    return f"{_text_of_second(int(time.time() - age))} UTC"


@lru_cache(maxsize=1)  # one turn of a session asks several times
def _text_of(millisecond: int) -> str:
    return f"{_text_of_second(millisecond // 1000)}.{millisecond % 1000:03} UTC"


@lru_cache(maxsize=1)
def _text_of_second(second: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(second))
