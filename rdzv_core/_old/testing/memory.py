"""The earlier name of ``rdzv_testing.memory``."""

from rdzv_testing.memory import *  # noqa: F403
