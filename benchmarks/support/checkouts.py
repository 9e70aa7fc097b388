"""Lets a benchmark run another version of rdzv-core, from a checkout."""

from __future__ import annotations

import argparse
from pathlib import Path


def read_checkout(text: str) -> Path:
    """Read a command-line argument that names a checkout."""
    if not Path(text, "rdzv_core").is_dir():
        raise argparse.ArgumentTypeError(f"{text} is no checkout of rdzv-core")
    return Path(text).resolve()


def source_folders(checkout: Path) -> list[Path]:
    """Return what PYTHONPATH needs for the core and the plugins of a checkout."""
    return [checkout, *checkout.glob("plugins/builtin"), *checkout.glob("plugins/*/src")]
