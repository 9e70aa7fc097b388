"""The earlier name of ``rdzv_testing.plugin``."""

from rdzv_testing.plugin import *  # noqa: F403
