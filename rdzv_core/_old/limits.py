"""The earlier name of ``rdzv_core.kit.limits``."""

from rdzv_core.kit.limits import *  # noqa: F403
