"""Gives each ``python -m benchmarks.NAME`` a clean start, before its first import. README.md lists the benchmarks."""

import sys

from scripts.clean_start import OF_GPUS, start_clean

USE_A_GPU = {"benchmarks.overhead.plain_loop", "benchmarks.recovery.whole_cost"}

# Python has this value only while it looks for the module of -m. A test or a benchmark's child, which import this
# package later, must keep the variables that they were given.
if sys.argv[0] == "-m":
    of_gpus = OF_GPUS if USE_A_GPU.intersection(sys.orig_argv) else ()
    start_clean(keep=["TMPDIR", *of_gpus])  # TMPDIR chooses the disk that is measured
