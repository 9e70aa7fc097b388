"""Finds the dates in a command's arguments, and tells whether the shell may just have made one, as with ``date +%F``.

A date is found by its shape alone, so that all nodes find the same ones on any day.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Iterable

_MONTH = "(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)"
_SHAPES = (
    r"20\d\d(?P<first>[-_./])\d\d(?P=first)\d\d",  # 2027-01-05
    r"\d\d(?P<second>[-_./])\d\d(?P=second)(?:20)?\d\d",  # 05.01.2027, 01/05/27
    r"\d{6}(?:\d\d)?(?<!000)",  # 20270105, 270105; a round number is a count
    r"[01]\d[0-3]\d(?=[-_][0-2]\d[0-5]\d(?:[0-5]\d)?(?![-_./]?\d))",  # 0105_1639
    rf"\d\d[-_ ]?{_MONTH}[-_ ]?20\d\d",  # 05Jan2027
    rf"{_MONTH}[-_ ]?\d\d(?:[-_ ]?20\d\d(?![-_:]?\d))?",  # Jan05, Jan-05-2027
)
_NO_SECOND_DATE = r"(?!20\d\d\D?[01]\d\D?[0-3]\d)"
"""Its year would pass for a time, as in ``2025-03-14/2027-01-05``."""
_TIME_OF_DAY = rf"\D{_NO_SECOND_DATE}(?:[01]\d|2[0-3])(?:\D?[0-5]\d){{0,2}}"

DATE = re.compile(rf"(?<!\d)(?<!\d\.)(?P<day>{'|'.join(_SHAPES)})(?:{_TIME_OF_DAY})?(?!\d)")
"""What may be a date, with its time of day if one follows. It is no part of a longer number, nor a fraction."""

_FORMATS = ("%Y%m%d", "%d%m%Y", "%m%d%Y", "%y%m%d", "%d%m%y", "%m%d%y", "%m%d", "%d%b%Y", "%b%d%Y", "%b%d")
"""The orders that ``_SHAPES`` allow, without separators."""


def is_one_of(date: re.Match[str], days: Iterable[datetime.date]) -> bool:
    """Whether a match of ``DATE`` is a way to write one of these ``days``."""
    text = re.sub(r"[-_./ ]", "", date["day"])
    return any(text == day.strftime(form) for day in days for form in _FORMATS)
