"""Stored pickles of 0.1.25 to 0.1.27 name this module."""

from rdzv_training.huggingface.files.callback import AtomicCheckpoints as AtomicCheckpoints
