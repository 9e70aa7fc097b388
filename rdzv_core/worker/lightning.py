"""A callback for Lightning's ``Trainer``."""

from rdzv_launcher.worker.lightning import RendezvousCallback
from rdzv_launcher.worker.lightning import _Data as _Data  # pickles of 0.1.11 look for it here

__all__ = ["RendezvousCallback"]
