"""The files that a standby has used: which are the user's own, and whether they are still the same."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from functools import cache
from glob import iglob
from importlib.machinery import PathFinder
from types import ModuleType


class Sources:
    """The files and modules that imports have asked for."""

    def __init__(self) -> None:
        self._versions: dict[str, tuple[int, ...] | None] = {}
        self._places: dict[str, tuple[list[str], str | None]] = {}
        """For each top-level module: the path at its import, and what was found there."""

    def note_file(self, path: str) -> None:
        """Remember the version of a file that is about to be used."""
        self._versions.setdefault(os.path.abspath(path), _version(path))

    def note_module(self, name: str) -> None:
        """Remember where Python finds a module now, or that it finds none."""
        if "." not in name and name not in self._places:
            self._places[name] = sys.path.copy(), _find(name, sys.path)

    def find_change(self) -> str | None:
        """Return a file that a new process would see differently."""
        for path, version in self._versions.items():
            if _version(path) != version:
                return path
        listed = cache(_module_names)  # a search for each of hundreds of modules would delay the worker
        for name, (folders, origin) in self._places.items():
            nearest = next((folder for folder in folders if name in listed(folder)), None)
            has_moved = nearest is not None and not (origin or "").startswith(os.path.join(nearest, name))
            if has_moved and (found := _find(name, folders)) != origin:
                return found or origin
        return None


def find_hidden_module() -> str | None:
    """Return a file beside the program that would replace a module which the standby itself has imported."""
    for name in _module_names(sys.path[0]) & sys.modules.keys() & sys.stdlib_module_names:
        if getattr(sys.modules[name].__spec__, "has_location", False) and (found := _find(name, sys.path[:1])):
            return found
    return None


def own_files() -> Iterator[str]:
    """Yield the files of the user's own modules that are imported."""
    for name, module in list(sys.modules.items()):
        file = vars(module).get("__file__") if type(module) is ModuleType else None  # others may import on access
        if isinstance(file, str) and is_own(name, file):
            yield file


def is_own(module: str, file: str) -> bool:
    """Whether a module belongs to the user's program, and not to Python or to an installed library."""
    package = module.partition(".")[0]
    if package == "__main__" or (sys.orig_argv[2] == "-m" and package == sys.orig_argv[3].partition(".")[0]):
        return True
    if package in sys.stdlib_module_names or package in ("rdzv_core", "rdzv_warm"):
        return False
    folder = max((folder for folder in map(str, sys.path) if file.startswith(folder + os.sep)), key=len, default="")
    return not _has_libraries(folder)


@cache
def _has_libraries(folder: str) -> bool:
    return folder.endswith("-packages") or bool(folder and any(iglob("*.dist-info/RECORD", root_dir=folder)))


def _find(module: str, folders: list[str]) -> str | None:
    spec = PathFinder.find_spec(module, folders)
    return spec.origin if spec else None


def _module_names(folder: str) -> set[str]:
    try:
        return {name.partition(".")[0] for name in os.listdir(folder or ".")}
    except OSError:
        return set()


def _version(path: str) -> tuple[int, ...] | None:
    try:
        status = os.stat(path)
    except (OSError, ValueError):
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
