"""A callback for the ``Trainer`` of Hugging Face Transformers."""

from rdzv_launcher.worker.huggingface import RendezvousCallback

__all__ = ["RendezvousCallback"]
