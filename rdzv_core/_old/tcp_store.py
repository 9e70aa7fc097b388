"""The earlier name of ``rdzv_core.kit.tcp_store``."""

from rdzv_core.kit.tcp_store import *  # noqa: F403
