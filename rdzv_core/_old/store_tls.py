"""The earlier name of ``rdzv_core.kit.store_tls``."""

from rdzv_core.kit.store_tls import *  # noqa: F403
