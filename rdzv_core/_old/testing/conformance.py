"""The earlier name of ``rdzv_testing.conformance``."""

from rdzv_testing.conformance import *  # noqa: F403
