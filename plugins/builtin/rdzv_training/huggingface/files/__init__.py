"""Lets the ``Trainer`` of Transformers resume only from complete checkpoints.

Begin with ``callback``, which has ``AtomicCheckpoints``, and ``latest``, which has ``latest_checkpoint()``.
``marks`` marks and deletes the folders, and ``flaws`` decides which of them to resume from.
``saves`` holds back the trainer's own deletions until the mark.
"""
