"""A worker that says what it was given. It fails when it finds the file ``fail-LOCAL_RANK`` in its node's folder."""

import os
import signal
import sys
import threading
import time
import zlib
from pathlib import Path

from progress import Progress

from rdzv_core import worker

progress, rank = Progress(), os.environ["LOCAL_RANK"]
print(f"stdout of {rank}\n", end="")
print(f"stderr of {rank}\n", end="", file=sys.stderr)
variables = {name: zlib.crc32(os.fsencode(value)) for name, value in os.environ.items()}  # they may hold secrets
signals, threads = str([*map(signal.getsignal, (1, 2, 3, 15))]), [thread.name for thread in threading.enumerate()]
progress.say("given", variables=variables, arguments=sys.argv, signals=signals, threads=threads)
order = Path(os.environ["RDZV_TEST_PROGRESS"], f"fail-{rank}")
while not order.exists():
    worker.progress(time.monotonic_ns() // 10**6)  # each round gets further, so no pause follows it
    time.sleep(0.02)
order.unlink()
sys.exit(42)
