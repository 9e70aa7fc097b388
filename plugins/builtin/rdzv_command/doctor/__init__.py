"""The checks of ``rdzv doctor``."""

from rdzv_command.doctor.diagnosis import diagnose

__all__ = ["diagnose"]
