"""The earlier name of ``rdzv_core.kit.interfaces``."""

from rdzv_core.kit.interfaces import *  # noqa: F403
