"""A program that checks memory, free space or a folder; :mod:`rdzv_health.checks` runs it."""

from __future__ import annotations

import os
import shutil
import sys

from rdzv_core.kit.limits import available_memory

_GIB = 2**30


def check(arguments: list[str]) -> tuple[bool, str]:
    """Run the check that the command line names. Return whether all is well, and what was found. Sizes are bytes."""
    match arguments:
        case ["memory", needed]:
            return _compare(available_memory(), int(needed), "available")
        case ["space", needed, path]:
            path = os.path.abspath(os.path.expanduser(path))
            return _compare(shutil.disk_usage(path).free, int(needed), f"free in {path}")
        case ["folder", path]:
            path = os.path.expanduser(path)
            # Both calls raise or hang if the folder is broken. The listing shows that the folder is readable, but may
            # come from a cache. statvfs() makes a network mount ask its server.
            os.statvfs(path)
            with os.scandir(path) as entries:
                next(entries, None)
            return True, "it answers"
    raise ValueError(f"There is no check {arguments}.")


def _compare(found: int, needed: int, what: str) -> tuple[bool, str]:
    return found >= needed, f"{found / _GIB:,.2f} GiB {what}, {needed / _GIB:,.2f} GiB needed"


if __name__ == "__main__":
    try:
        is_well, text = check(sys.argv[1:])
    except OSError as error:
        is_well, text = False, f"cannot read {error.filename} ({error.strerror})"
    sys.stdout.write(text)
    sys.exit(0 if is_well else os.EX_TEMPFAIL)  # each of these faults may be temporary, so the check is retried
