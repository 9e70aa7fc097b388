"""Names that earlier versions offered. The core does not use them."""

from rdzv_core.discovery.extras import Installation

EXTRAS = {"c10d": "c10d", "static": "c10d", "etcd": "etcd", "etcd-v2": "etcd", "etcd-v3": "etcd", "redis": "redis"}
"""The backends of the first version, with the extra of rdzv-core that installs each."""


def install_command(extra: str) -> str:
    """Return the command that installs the plugin of one of the core's extras, from where the core came."""
    return Installation.read().command(extra)
