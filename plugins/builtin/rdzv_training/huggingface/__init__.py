"""The callbacks for Transformers. Programs import them from :mod:`rdzv_core.worker.huggingface`.

- ``callback`` has ``RendezvousCallback``, which reports steps and saves at a notice.
- ``resume`` has the repairs with which that callback makes a resume exact.
- ``files`` has ``AtomicCheckpoints`` and ``latest_checkpoint()``: which files count, and which are deleted.
"""
