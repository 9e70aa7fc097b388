"""Importing the core does not change how Python imports other modules."""

from __future__ import annotations

import subprocess
import sys

PROGRAM = """
import sys
before = [*sys.meta_path], [*sys.path_hooks]
import rdzv_core
assert (sys.meta_path, sys.path_hooks) == before, sys.meta_path
"""


def test_importing_the_core_installs_no_import_hook():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=100)
