"""A callback for Lightning's ``Trainer``."""

from rdzv_launcher.worker.lightning import RendezvousCallback

__all__ = ["RendezvousCallback"]
