"""A worker that needs no peers, and reports a higher step in each life. So no restart of its job waits for a pause."""

from __future__ import annotations

import time

from progress import Progress, parser

from rdzv_core import worker


def report_step() -> None:
    """Take the step from the clock, which all lives share."""
    worker.progress(time.monotonic_ns() // 1000)


def main() -> None:
    """Step until told to end."""
    arguments = parser().parse_args()

    # A test may kill this worker as soon as its first line is written.
    report_step()
    report_step()
    Progress()

    while not arguments.until.exists():
        report_step()
        time.sleep(arguments.pace)


if __name__ == "__main__":
    main()
