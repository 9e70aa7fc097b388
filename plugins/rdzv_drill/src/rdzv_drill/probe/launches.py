"""Notes what torchrun passes on to its workers. A restart by torchrun repeats that, and no command above it."""

from __future__ import annotations

import os
import re
import zlib
from collections.abc import Iterable, Mapping
from typing import Any

from . import files, guesses
from .journal import Journal
from .records import Launch, Setting


def watch_launches(spec_class: Any, journal: Journal) -> None:
    """Write a record for each new instance of torch's ``WorkerSpec``, which torchrun makes just before its workers."""
    check_spec = spec_class.__post_init__

    def check_and_note(spec: Any) -> None:
        check_spec(spec)
        with journal.catching():
            journal.write("launch", describe_launch(spec.args, os.environ))

    spec_class.__post_init__ = check_and_note


def describe_launch(arguments: Iterable[object], environ: Mapping[str, str]) -> Launch:
    """Return the record of workers that get these arguments and variables."""
    # One argument may hold a whole command, as after `sh -c`.
    words = [word for argument in arguments if isinstance(argument, str) for word in argument.split()]

    settings = []
    last_flag = ""
    for word in words:
        name, value = _split(word)
        # A value without a name belongs to the flag before it.
        settings.append(_setting(name or last_flag or "a positional argument", value))
        last_flag = "" if value else name

    variables = tuple(_setting(name, value) for name, value in environ.items())
    return Launch(arguments=tuple(settings), variables=variables)


def _split(word: str) -> tuple[str, str]:
    """Return the name and the value of a word such as ``--resume``, ``resume=true`` or ``last.pt``."""
    if assignment := re.fullmatch(r"([-+\w.]+)=(.*)", word):
        return assignment[1], assignment[2]
    if re.match(r"--?[A-Za-z]", word):
        return word, ""
    return "", word


def _setting(name: str, value: str) -> Setting:
    has_resume_name = re.search(guesses.RESUME_NAME, name, re.IGNORECASE) is not None
    is_resume_word = re.fullmatch(guesses.RESUME_WORD, value, re.IGNORECASE) is not None
    return Setting(
        name=name,
        checksum=zlib.crc32(os.fsencode(value)),
        is_about_resume=has_resume_name or is_resume_word or _names_checkpoint(value),
    )


def _names_checkpoint(value: str) -> bool:
    """Whether this is the path of an existing checkpoint. Only the name counts, because a data folder may be huge."""
    if not os.path.exists(value) or files.is_log(value):
        return False

    name = os.path.basename(os.path.normpath(value))
    patterns = (guesses.TENSOR_FILE, guesses.CHECKPOINT_FOLDER, guesses.POINTER_FILE)
    return any(re.search(pattern, name) for pattern in patterns)
