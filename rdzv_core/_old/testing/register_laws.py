"""The earlier name of ``rdzv_testing.register_laws``."""

from rdzv_testing.register_laws import *  # noqa: F403
