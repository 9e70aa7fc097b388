"""Finds out from this machine whether nodes can meet at a store: the checks of ``rdzv doctor``.

They use the store as a job does, so they also find missing permissions. A backend adds its own checks in
:meth:`rdzv_core.backend.CoordinationBackend.examine`.
"""

from rdzv_command.doctor import diagnose

__all__ = ["diagnose"]
