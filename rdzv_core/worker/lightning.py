"""Callbacks and checkpoints for Lightning's ``Trainer``."""

from rdzv_training.lightning.callback import RendezvousCallback
from rdzv_training.lightning.callback import _Data as _Data  # a checkpoint of 0.1.11 or earlier may name it here
from rdzv_training.lightning.files.callback import AtomicCheckpoints
from rdzv_training.lightning.files.latest import latest_checkpoint

__all__ = ["AtomicCheckpoints", "RendezvousCallback", "latest_checkpoint"]
