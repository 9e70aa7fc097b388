"""Notices a ``run_key_file`` whose first line, and so the run key, is no secret."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rdzv_core.text import read_secret_lines, show

HOW_TO_MAKE_A_KEY = "Make a key with 'openssl rand -hex 32 > FILE', and give that file to all nodes of the next job."

_HEADING = re.compile(r"-{3,}[^-]*-{3,}|(#+|//|;)\s.*")
"""The first line of a PEM file, or a comment. Without a space after its ``#``, a line may be a random password."""

_RANDOM_WORD = re.compile(r"[^#;=*<\[{]\S{14,}[^:]")
"""A long word that does not begin a comment, a section or a mapping."""


def describe_public_key(values: Mapping[str, Any]) -> str:
    """Return a warning if these options give a run key that others can guess; otherwise an empty text.

    The warning never quotes the line, because it may be a secret after all.
    """
    path = values["run_key_file"]
    if not path or values["run_key"]:
        return ""
    if not Path(path).expanduser().is_file():
        return ""  # a pipe cannot be read a second time

    if not _begins_with_heading(read_secret_lines("run_key_file", path)):
        return ""
    return (
        f"The run key is probably no secret: only the first line of run_key_file {show(path)} is the key, and that "
        "line looks like a header or a comment."
    )


def _begins_with_heading(lines: Sequence[str]) -> bool:
    """Return whether the first line of a key file seems to introduce the secret, and not to be it.

    That holds for a comment or the header of a PEM file. It also holds for a line that does not look random, if other
    content follows.
    """
    first, *others = lines
    if _HEADING.fullmatch(first):
        return True

    # In a file of any other format, the secret is likely in one of the lines that are ignored.
    has_ignored_content = any(not _HEADING.fullmatch(line) for line in others)
    return has_ignored_content and not _RANDOM_WORD.fullmatch(first)
