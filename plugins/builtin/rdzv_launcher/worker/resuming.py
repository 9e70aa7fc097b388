"""Stored pickles of 0.1.27 and earlier name this module."""

from rdzv_training.trainers.resuming import Feed as Feed
