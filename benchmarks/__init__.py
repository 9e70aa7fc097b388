"""Gives each ``python -m benchmarks.NAME`` a clean start, before its first import. README.md lists the benchmarks."""

import sys

from scripts.clean_start import start_clean

# Python has this value only while it looks for the module of -m. A test or a benchmark's child, which import this
# package later, must keep the variables that they were given.
if sys.argv[0] == "-m":
    start_clean(keep=["TMPDIR"])  # it chooses the disk that is measured
