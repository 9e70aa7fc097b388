"""Finds what a command has changed above torchrun between two starts, such as a new ``--resume``.

The drill repeats the whole command, but a restart by torchrun repeats only what torchrun was given. So a resume that
may depend on such a change proves nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from rdzv_drill.probe.records import Launch


def changed_settings(old_launches: Sequence[Launch], new_launches: Sequence[Launch]) -> list[str]:
    """Return the names of the arguments and variables whose change may have caused the resume.

    A command may run torchrun several times, as for two nodes. Each new launch is compared with the most similar
    old launch.
    """
    names: set[str] = set()
    for new in new_launches:
        differences = [_difference(old, new) for old in old_launches]
        names |= min(differences, key=len, default=set())
    return sorted(names)


def _difference(old: Launch, new: Launch) -> set[str]:
    old_names = Counter(argument.name for argument in old.arguments)
    new_names = Counter(argument.name for argument in new.arguments)
    added_or_removed = (new_names - old_names) + (old_names - new_names)

    # A new value alone is usually harmless: each start may have its own port, time stamp and run id.
    old_settings = {*old.arguments, *old.variables}
    new_settings = {*new.arguments, *new.variables}
    changed = {setting.name for setting in old_settings ^ new_settings if setting.is_about_resume}
    return changed.union(added_or_removed)
