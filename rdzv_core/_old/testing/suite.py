"""The earlier name of ``rdzv_testing.suite``."""

from rdzv_testing.suite import *  # noqa: F403
