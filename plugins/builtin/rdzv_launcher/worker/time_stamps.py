"""Finds the time that a script or a shell has put into an argument, or into the name of a folder."""

import re

_DATE_AND_TIME = r"20\d\d\D?[01]\d\D?[0-3]\d\D?[0-2]\d\D?[0-5]\d(\D?[0-5]\d)?"
"""Such as ``2025-03-14_09-26`` or ``20250314092653``."""
_UNIX_TIME = r"1[7-9]\d{8}"
"""Such as ``1741944413``."""
TIME_STAMP = re.compile(rf"(?<![\d.])({_DATE_AND_TIME}|{_UNIX_TIME})(?!\d)")
"""A date with its time of day, or seconds since 1970: a later start has another one for the same work."""
