"""Fails with a GPU fault if BROKEN is set."""

import os
import time

if os.environ.get("BROKEN"):
    raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
time.sleep(300)
