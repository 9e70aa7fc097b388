"""Reports its steps, fails once, and has no checkpoint."""

import os

from rdzv_core import worker

for step in range(1, 501):
    worker.progress(step)
    if step == 420 and os.environ["RDZV_ROUND"] == "1":
        raise RuntimeError("a bad batch")
