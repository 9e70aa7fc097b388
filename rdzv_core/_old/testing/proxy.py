"""The earlier name of ``rdzv_testing.proxy``."""

from rdzv_testing.proxy import *  # noqa: F403
