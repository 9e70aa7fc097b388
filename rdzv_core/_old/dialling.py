"""The earlier name of ``rdzv_core.kit.dialling``."""

from rdzv_core.kit.dialling import *  # noqa: F403
