"""A worker that exits with the status in its node's file ``exit``. At a signal or a notice it exits with 0."""

import os
import signal
import sys
import time
from pathlib import Path

from progress import Progress

from rdzv_core import worker


def give_up(number, _):
    progress.say("signal", name=signal.Signals(number).name)
    sys.exit(0)


progress, order = Progress(), Path(os.environ["RDZV_TEST_PROGRESS"], "exit")
signal.signal(signal.SIGTERM, give_up)
signal.signal(signal.SIGUSR1, give_up)
progress.say("ready")
while not worker.notice():
    if order.exists() and (status := order.read_text()):
        order.unlink()
        progress.say("exits", status=int(status))
        sys.exit(int(status))
    time.sleep(0.02)
