"""Stored pickles of 0.1.27 name this module."""

from rdzv_training.lightning.files.arranging import Move as Move
