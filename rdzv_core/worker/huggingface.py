"""Callbacks and checkpoints for the ``Trainer`` of Hugging Face Transformers."""

from rdzv_training.huggingface.callback import RendezvousCallback
from rdzv_training.huggingface.files.callback import AtomicCheckpoints
from rdzv_training.huggingface.files.latest import latest_checkpoint

__all__ = ["AtomicCheckpoints", "RendezvousCallback", "latest_checkpoint"]
