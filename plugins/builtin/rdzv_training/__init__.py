"""Saves and resumes a training. It runs in the workers, and programs import it from :mod:`rdzv_core.worker`.

Each folder imports only from those below it, and neither trainer imports the other:

=============== =======================================================================================================
``lightning``   the callbacks for Lightning
``huggingface`` the callbacks for the ``Trainer`` of Transformers
``plain``       the class ``Checkpoints``: how a plain loop saves its objects, and goes on at the right batch
``trainers``    what the callbacks of all trainers share: steps, notices, warnings, and whether a file is whole
``state``       what an exact resume needs of torch, in any loop: generators, loaders, DDP's sums, and safe loading
``checkpoints`` when a plain loop saves, what counts as complete, and what is deleted
``buckets``     moves files between a host and a bucket
``folders``     the claim that keeps a second job out of a folder, and the rules for mounts and for ``~``
=============== =======================================================================================================

A new trainer gets a folder like ``lightning``, and a public module in ``rdzv_core.worker``.

This package is private. It reaches the launcher only through ``rdzv_launcher.for_training``.
A callback can be pickled into a checkpoint, so the paths of its classes are stored data.

The shared words are in ``docs/internals/glossary.md``.
"""
