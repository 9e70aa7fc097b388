"""The earlier name of ``rdzv_core.kit.servers``."""

from rdzv_core.kit.servers import *  # noqa: F403
from rdzv_core.kit.servers import __all__ as __all__
