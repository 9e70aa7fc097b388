"""Finds the time that a script or a shell has put into an argument, or into the name of a folder."""

import re
import time

_DATE_AND_TIME = r"20\d\d\D?[01]\d\D?[0-3]\d\D?[0-2]\d\D?[0-5]\d(\D?[0-5]\d)?"
"""Such as ``2025-03-14_09-26`` or ``20250314092653``."""
_UNIX_TIME = r"1[7-9]\d{8}"
"""Such as ``1741944413``."""
TIME_STAMP = re.compile(rf"(?<![\d.])({_DATE_AND_TIME}|{_UNIX_TIME})(?!\d)")
"""A date with its time of day, or seconds since 1970: a later start has another one for the same work."""

_DAY = 24 * 3600


def hide_start_time(text: str, now: float) -> str:
    """Replace each time stamp that the script may just have made, in any time zone. An older one may name its data."""
    recent_days = {time.strftime("%Y%m%d", time.gmtime(now + offset)) for offset in (-_DAY, 0, _DAY)}

    def hide(found: re.Match[str]) -> str:
        digits = re.sub(r"\D", "", found[0])
        is_recent = digits[:8] in recent_days or abs(int(digits) - now) < _DAY
        return "<time>" if is_recent else found[0]

    return TIME_STAMP.sub(hide, text)
