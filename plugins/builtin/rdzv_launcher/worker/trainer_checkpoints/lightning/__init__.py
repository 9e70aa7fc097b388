"""Stored pickles of 0.1.23 and 0.1.24 name this module."""

from rdzv_training.lightning.files.callback import AtomicCheckpoints as AtomicCheckpoints
from rdzv_training.lightning.files.callback import _AtomicIO as _AtomicIO
