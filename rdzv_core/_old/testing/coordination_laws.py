"""The earlier name of ``rdzv_testing.coordination_laws``."""

from rdzv_testing.coordination_laws import *  # noqa: F403
