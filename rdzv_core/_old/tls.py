"""The earlier name of ``rdzv_core.kit.tls``."""

from rdzv_core.kit.tls import *  # noqa: F403
