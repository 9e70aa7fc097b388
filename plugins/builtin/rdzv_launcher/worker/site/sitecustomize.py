"""With ``hang_timeout``, the launcher puts this folder on the workers' ``PYTHONPATH``. Any Python may run this file."""

import contextlib
import os
import sys


def _restore_paths() -> None:
    """Take this folder off both paths, so that the worker's children do not run this file."""
    folder = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != folder]

    entries = os.environ.pop("PYTHONPATH", folder).split(os.pathsep)
    others = [entry for entry in entries if entry != folder]
    if others:
        os.environ["PYTHONPATH"] = os.pathsep.join(others)


_restore_paths()
_this = sys.modules.pop(__name__)
try:
    __import__(__name__)  # the one that this file hides; Python ignores the error if there is none
finally:
    with contextlib.suppress(Exception):  # this Python may lack rdzv-core. The launcher warns if nobody counts
        __import__("rdzv_core.worker")
