"""Fails with a GPU fault if BROKEN is set."""

import os
import time

import rdzv_core.worker  # noqa: F401 (lets this script's exceptions count against a host)

if os.environ.get("BROKEN"):
    raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
time.sleep(300)
