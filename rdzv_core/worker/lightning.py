"""Callbacks and checkpoints for Lightning's ``Trainer``."""

from rdzv_launcher.worker.lightning import RendezvousCallback
from rdzv_launcher.worker.lightning import _Data as _Data  # a checkpoint of 0.1.11 or earlier may name it here
from rdzv_launcher.worker.trainer_checkpoints.lightning.callback import AtomicCheckpoints
from rdzv_launcher.worker.trainer_checkpoints.lightning.latest import latest_checkpoint

__all__ = ["AtomicCheckpoints", "RendezvousCallback", "latest_checkpoint"]
