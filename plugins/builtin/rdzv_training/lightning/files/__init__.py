"""Lets Lightning resume only from complete checkpoints.

Begin with ``callback``, which has ``AtomicCheckpoints``, and ``latest``, which has ``latest_checkpoint()``.
``drafts`` writes the files. ``arranging`` puts Lightning's savers in order, and ``savers`` says where they will write.
``own_pickles`` lets ``weights_only`` load the callbacks among the hyperparameters.
"""
