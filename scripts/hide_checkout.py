"""Keeps the checkout from shadowing the wheels. Each Python of `make wheel-venv` calls :func:`hide` at its start.

pytest, ``python -m`` and ``python -c`` put the root of the checkout first on ``sys.path``. They must find ``tests`` and
``benchmarks`` there, but not ``rdzv_core``.

This module imports only what Python has loaded already, so that a worker starts with the same modules as a user's.
"""

import os
import sys


class _FinderWithoutOurPackages:
    """Finds the modules in a folder, except for those that our wheels provide."""

    def __init__(self, folder: str) -> None:
        make_usual_finder = sys.path_hooks[-1]  # Python's own hook for folders comes last
        self._usual = make_usual_finder(folder)

    def find_spec(self, name: str, target: object = None) -> object:
        if name.startswith("rdzv_"):
            return None
        return self._usual.find_spec(name, target)

    def invalidate_caches(self) -> None:
        self._usual.invalidate_caches()


def hide(checkout: str) -> None:
    """Hide our packages in this folder from all later imports."""

    def make_finder(folder: str) -> _FinderWithoutOurPackages:
        if os.path.abspath(folder) != checkout:
            raise ImportError  # Python then tries the next hook
        return _FinderWithoutOurPackages(checkout)

    sys.path_hooks.insert(0, make_finder)
    sys.path_importer_cache.pop(checkout, None)  # if it is on PYTHONPATH, Python has searched it already
