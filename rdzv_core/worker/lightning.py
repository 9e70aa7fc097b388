"""Callbacks and checkpoints for Lightning's ``Trainer``."""

from rdzv_launcher.worker.lightning import RendezvousCallback
from rdzv_launcher.worker.lightning import _Data as _Data  # pickles of 0.1.11 look for it here
from rdzv_launcher.worker.trainer_checkpoints.drafts import latest_checkpoint
from rdzv_launcher.worker.trainer_checkpoints.lightning import AtomicCheckpoints

__all__ = ["AtomicCheckpoints", "RendezvousCallback", "latest_checkpoint"]
