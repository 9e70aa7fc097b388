"""Callbacks and checkpoints for Lightning's ``Trainer``."""

from rdzv_launcher.worker.lightning import RendezvousCallback
from rdzv_launcher.worker.lightning import _Data as _Data  # pickles of 0.1.11 look for it here
from rdzv_launcher.worker.trainer_checkpoints.lightning.callback import AtomicCheckpoints
from rdzv_launcher.worker.trainer_checkpoints.lightning.latest import latest_checkpoint

__all__ = ["AtomicCheckpoints", "RendezvousCallback", "latest_checkpoint"]
