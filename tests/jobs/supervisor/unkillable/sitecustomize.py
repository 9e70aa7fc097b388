"""On the path of a launcher, this lets its workers outlive SIGKILL, as those do that are stuck in a driver."""

import os
import signal

if "RANK" not in os.environ:
    from rdzv_launcher.rules import supervise

    supervise.UNKILLABLE_SECONDS = 1.0
    kill = os.kill
    os.kill = lambda pid, number: None if number == signal.SIGKILL else kill(pid, number)
