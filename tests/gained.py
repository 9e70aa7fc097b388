"""Finds the parameters that a public method has declared with ``@gained``."""

from __future__ import annotations

from rdzv_core._old.overrides import Extensible, _function


def gained_by(kind: type, method: str) -> tuple[str, ...]:
    """Return the parameters of a method that an override in a subclass of ``kind`` may lack."""
    if not issubclass(kind, Extensible):
        return ()
    versions = (_function(vars(base).get(method)) for base in kind.__mro__)
    names = [name for version in versions for name in getattr(version, "gained", ())]
    return tuple(dict.fromkeys(names))
