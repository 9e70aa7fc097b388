"""The rendezvous of rdzv-core on the API server of Kubernetes.

torch imports this package in every launcher, whatever its backend. So it imports the rest when it is first used.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rdzv_core.api import RendezvousHandler, RendezvousParameters

__all__ = ["create_handler"]

__version__ = "0.1.16"


def create_handler(params: RendezvousParameters) -> RendezvousHandler:
    """Create the handler of ``--rdzv-backend=k8s``. Opens no connection yet.

    It reads the options in :data:`rdzv_k8s.options.K8S_OPTIONS` and :data:`rdzv_core.options.HANDLER_OPTIONS`.
    :func:`rdzv_core.options.option_table` lists them with their defaults.

    Raises:
        ValueError: The endpoint, an option or a file of the service account is wrong.
    """
    from rdzv_k8s.handler import open_pod_handler

    return open_pod_handler(params)
