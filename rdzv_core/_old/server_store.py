"""The earlier name of ``rdzv_core.kit.server_store``."""

from rdzv_core.kit.server_store import *  # noqa: F403
