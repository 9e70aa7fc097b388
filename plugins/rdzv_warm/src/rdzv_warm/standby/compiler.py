"""Imports ``torch._dynamo`` ahead. DDP and every optimizer import it when they are built; it takes as long as torch."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from rdzv_warm import guesses


def is_wanted() -> bool:
    """Whether the program has imported torch, but not yet its compiler."""
    return "torch" in sys.modules and "torch._dynamo" not in sys.modules


def find_setting(files: Iterable[str]) -> str | None:
    """Return a variable of the compiler that the program names, and so may set later."""
    for file in files:
        with suppress(OSError):
            if found := re.search(guesses.COMPILER_SETTING, Path(file).read_bytes()):
                return found[0].decode()
    return None


def preload() -> None:
    """Import the compiler, and leave the environment as it was."""
    had_cache = "TORCHINDUCTOR_CACHE_DIR" in os.environ
    temporary_folder = getattr(sys.modules.get("tempfile"), "tempdir", None)

    __import__("torch._dynamo")

    if "tempfile" in sys.modules:
        vars(sys.modules["tempfile"])["tempdir"] = temporary_folder  # the program may still set TMPDIR
    if not had_cache:
        os.environ.pop("TORCHINDUCTOR_CACHE_DIR", None)  # torch sets it again when it needs it


def warn_of_changes(variables: Collection[str]) -> None:
    """From now on, warn if the program changes one of ``variables``, which the compiler has read at its import."""
    # A few variables, such as TMPDIR, are read again later. A change of those still has its effect.
    watched = {os.fsencode(name) for name in variables if name not in guesses.COMPILER_READS_AGAIN}
    put = os.putenv

    def put_and_warn(name: bytes, value: bytes) -> None:
        if name in watched and os.environb.get(name) != value:
            watched.remove(name)  # warn only once
            sys.stderr.write(
                f"[rdzv] {name.decode()} may have no effect: this warm worker has imported torch._dynamo already. "
                "Set it before torchrun starts.\n"
            )
        put(name, value)

    os.putenv = put_and_warn  # type: ignore[assignment]  # each assignment to os.environ calls it
