"""Lightning comes as two packages, and the trainer of each wants callbacks of its own class."""

from __future__ import annotations

import sys
from importlib.util import find_spec

from rdzv_launcher.for_training import TrainingRefused

_PACKAGES = ("lightning", "pytorch_lightning")
"""In the order of our preference."""


def choose_package() -> str:
    """Return the package that the program has imported, or else imported lazily, or else the installed one."""
    imported = [package for package in _PACKAGES if package in sys.modules]
    if imported:
        return imported[0]

    # A library may lazily import a package that is not installed.
    installed = [package for package in _PACKAGES if find_spec(package)]
    lazily_imported = {name.partition(".")[0] for name in sys.lazy_modules}
    candidates = [package for package in installed if package in lazily_imported] or installed
    return candidates[0] if candidates else _PACKAGES[0]


def require_same_package(trainer: object, callback: object) -> None:
    """Raise if the script has imported its package only after our callbacks had taken the other one."""
    trainers_package = _find_package(trainer)
    our_package = _find_package(callback)
    if trainers_package is not None and trainers_package != our_package:
        raise TrainingRefused(
            f"The trainer comes from the package {trainers_package}, but {type(callback).__name__} has taken the "
            f"package {our_package}. Import {trainers_package} before rdzv_core.worker.lightning, and do not import "
            f"{our_package} before that."
        )


def _find_package(instance: object) -> str | None:
    packages = (kind.__module__.partition(".")[0] for kind in type(instance).__mro__)
    return next((package for package in packages if package in _PACKAGES), None)
