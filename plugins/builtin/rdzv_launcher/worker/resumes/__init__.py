"""Makes a trainer that resumes go on as the interrupted one would have. ``docs/trainers.md`` states the promise.

Each trainer has a folder, ``lightning`` or ``huggingface``, which its ``RendezvousCallback`` uses.
Three modules know no trainer:

- ``generators`` reads and sets the random generators, and brings those of all ranks to rank 0.
- ``buckets`` makes DDP round its sums as before.
- ``optimizers`` keeps the precision of an optimizer's state.
"""
