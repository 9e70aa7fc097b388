"""The earlier name of ``rdzv_core.kit.store_call``."""

from rdzv_core.kit.store_call import *  # noqa: F403
