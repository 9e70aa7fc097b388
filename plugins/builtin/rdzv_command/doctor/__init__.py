"""The checks of ``rdzv doctor``.

Begin with ``diagnosis``, which runs them. A backend adds its own checks in its method ``examine()``.
"""

from rdzv_command.doctor.diagnosis import diagnose

__all__ = ["diagnose"]
