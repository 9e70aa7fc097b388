"""Finds the options that torchrun has dropped: it uses only the last ``--rdzv-conf``, or else ``PET_RDZV_CONF``.

We do not merge them. That would differ from torch, and would change jobs that replace their options on purpose.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Mapping, Sequence
from itertools import pairwise

from rdzv_launcher.private_torch import agent

logger = logging.getLogger("rdzv_core.torchrun")

_FLAG = re.compile(r"--rdzv[-_](c|co|con|conf)")  # argparse accepts each abbreviation that is unique
_NAME = re.compile(r"\W*(\w+)\s*=")  # quotes come before the first name if no shell has removed them


def warn_of_dropped_options() -> None:
    """Log the names of the dropped options. Their values may be secrets."""
    used = agent.used_rdzv_conf()
    if used is None:
        return

    if dropped := find_dropped_options(used, agent.typed_words(), os.environ):
        logger.warning(
            "%s: no effect, because torchrun uses only the last --rdzv-conf, which also replaces PET_RDZV_CONF. Put "
            "all options into one --rdzv-conf, with commas between them.",
            ", ".join(dropped),
        )


def find_dropped_options(used: str, words: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Return the names that the command line ``words`` or ``PET_RDZV_CONF`` sets, and the text ``used`` does not."""
    texts = _values_of_flags(words)
    if used not in texts:  # a program has called torchrun with other arguments than its own
        texts = []
    texts.append(environ.get("PET_RDZV_CONF", ""))

    given = {name for text in texts for name in _names_in(text)}
    return sorted(given - _names_in(used))


def _values_of_flags(words: Sequence[str]) -> list[str]:
    values = []
    for word, next_word in pairwise([*words, ""]):
        flag, equals, value = word.partition("=")
        if _FLAG.fullmatch(flag):
            values.append(value if equals else next_word)
    return values


def _names_in(text: str) -> set[str]:
    matches = (_NAME.match(pair) for pair in text.split(","))
    return {match[1] for match in matches if match}
