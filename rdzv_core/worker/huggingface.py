"""Callbacks and checkpoints for the ``Trainer`` of Hugging Face Transformers."""

from rdzv_launcher.worker.huggingface import RendezvousCallback
from rdzv_launcher.worker.trainer_checkpoints.huggingface.callback import AtomicCheckpoints
from rdzv_launcher.worker.trainer_checkpoints.huggingface.latest import latest_checkpoint

__all__ = ["AtomicCheckpoints", "RendezvousCallback", "latest_checkpoint"]
