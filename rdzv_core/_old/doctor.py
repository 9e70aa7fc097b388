"""The earlier name of ``rdzv_core.command.doctor``."""

from rdzv_core.command.doctor import *  # noqa: F403
