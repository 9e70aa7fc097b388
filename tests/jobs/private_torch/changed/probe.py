"""Calls the named functions of ``in_worker``, and then prints what ``rdzv doctor`` says about torch."""

import sys

import in_worker

from rdzv_launcher.private_torch import assumptions

for name in sys.argv[1:]:
    getattr(in_worker, name)()

# The first of these checks may wait for DNS, and the second needs torch's real ProcessGroup.
LEFT_OUT = ("the connections of TCPStore", "the counters of collectives")
for assumption in assumptions.ALL:
    if assumption.subject not in LEFT_OUT and not assumption.holds:
        print(assumption.complaint)
print("works")
