"""Decides whether a restart finds the files that Lightning will write. It reads nothing itself.

A *saver* is a ``ModelCheckpoint``. It writes up to two *series* of files: its own names, and ``last.ckpt``.
"""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum
from typing import Any

SUFFIX = ".ckpt"

_FIELD = re.compile(r"\{([^:}]*)[^}]*\}")
"""A place for a value in a saver's ``filename``, such as ``{val/loss:.2f}``."""


class Role(IntEnum):
    """What a series is for. A restart needs the series with the highest role."""

    BEST = 1
    """It is written only when a metric improves."""
    LAST_OF_BEST = 2
    """The ``last.ckpt`` of such a saver. Newer versions of Lightning write it only together with the best model."""
    REGULAR = 3
    LAST = 4
    """Lightning's own ``ckpt_path="last"`` resumes from it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Series:
    """The files that a saver writes under one template."""

    folder: str
    name: str
    """Relative to the folder, and without the extension. A star stands for a value, and a slash makes a subfolder."""
    extension: str
    role: Role

    def __str__(self) -> str:
        return os.path.join(self.folder, self.name + self.extension)

    @property
    def pattern(self) -> str:
        """A pattern for ``glob``. It also matches the versions that Lightning adds to a name, such as ``-v1``."""
        return os.path.join(glob.escape(self.folder), f"{self.name}*{self.extension}")

    def is_found_in(self, folder: str) -> bool:
        """Whether ``latest_checkpoint(folder)`` sees these files. Both folders must be resolved."""
        return os.path.dirname(os.path.normpath(str(self))) == folder and self.extension.endswith(SUFFIX)


def has_metric(saver: Any) -> bool:
    """Whether the saver looks for a best model. One that keeps the highest steps or epochs saves regularly."""
    keeps_latest = saver.monitor in ("step", "global_step", "epoch") and saver.mode == "max"
    return saver.monitor is not None and not keeps_latest


def list_series(saver: Any, folder: str) -> list[Series]:
    """Return the patterns of the files that a ``ModelCheckpoint`` writes, and that a training can resume from.

    There are up to two such series: its own names, and ``last.ckpt``. Each has a role, which says whether it is written
    regularly, or only when a metric improves. ``folder`` is the resolved ``dirpath``.
    """
    if saver.save_weights_only:
        return []

    # A monitor has no effect if the saver keeps none of its own files (0), or all of them (-1).
    if not has_metric(saver) or saver.save_top_k in (0, -1):
        own_role = Role.REGULAR
        last_role = Role.LAST
    else:
        own_role = Role.BEST
        last_role = Role.LAST_OF_BEST

    templates = {}
    if saver.save_top_k != 0:
        default = saver.CHECKPOINT_JOIN_CHAR.join(["{epoch}", "{step}"])
        templates[own_role] = saver.filename or default
    if saver.save_last:
        templates[last_role] = saver.CHECKPOINT_NAME_LAST

    # The field "{step}" becomes "step=*", or only "*".
    equals = getattr(saver, "CHECKPOINT_EQUALS_CHAR", "=")  # new in Lightning 2.1
    value = rf"\1{equals}*" if saver.auto_insert_metric_name else "*"
    all_series = []
    for role, template in templates.items():
        name = _FIELD.sub(value, str(template))
        all_series.append(Series(folder=folder, name=name, extension=saver.FILE_EXTENSION, role=role))
    return all_series


def find_missed(all_series: Iterable[Series], folder: str) -> Series | None:
    """Return a series of checkpoint files that a restart needs, but would not find in this folder; None if all is well.

    Many jobs keep their best model or their milestones elsewhere. So no series is needed if the folder gets regular
    saves. Without those, it must get the series that is the most useful for a restart (its ``role``).
    """
    by_role = sorted(all_series, key=lambda series: series.role, reverse=True)
    missed = next((series for series in by_role if not series.is_found_in(folder)), None)
    if missed is None:
        return None

    least_role = min(missed.role, Role.REGULAR)
    has_substitute = any(series.role >= least_role and series.is_found_in(folder) for series in by_role)
    return None if has_substitute else missed
