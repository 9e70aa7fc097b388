"""Reports three times the usual compute time if SLOW is set."""

import os
import time

from rdzv_core import worker

work = 0.3 if os.environ.get("SLOW") else 0.1
for step in range(1, 1000):
    time.sleep(0.3)  # in a real job, all wait for the slowest
    worker.progress(step, work=work)
