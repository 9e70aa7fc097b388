"""The programs from conda-forge.

A test that uses a server of ``requirements/conda.txt`` or ``buckets.txt`` is marked ``needs_conda(NAME)``.
"""

from __future__ import annotations

import sys
from pathlib import Path

HOME = Path(sys.prefix, "conda")


def is_installed(name: str) -> bool:
    return (HOME / f"{name}.made").exists()


def conda_program(name: str, program: str) -> str:
    return str(HOME / name / "bin" / program)
