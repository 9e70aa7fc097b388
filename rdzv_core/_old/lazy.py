"""The earlier name of ``rdzv_core.kit.lazy``."""

from rdzv_core.kit.lazy import *  # noqa: F403
