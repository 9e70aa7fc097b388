"""Fails with a GPU fault if BROKEN is set."""

import os
import time

import rdzv_core.worker  # noqa: F401 (lets the launcher see this script's exceptions)

if os.environ.get("BROKEN"):
    raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
time.sleep(300)
