"""Finds out from this machine whether nodes can meet at a store: the checks of ``rdzv doctor``.

They use the store as a job does, so they also find missing rights. What only a backend knows, it says itself in
:meth:`rdzv_core.backend.CoordinationBackend.examine`.
"""

from rdzv_command.doctor import diagnose

__all__ = ["diagnose"]
