"""A plain PyTorch loop that saves and resumes. Programs import it from :mod:`rdzv_core.worker.checkpoints`.

Begin with ``api``, which has the class ``Checkpoints``. With a save function, that class needs only the folder
``checkpoints``. All other modules here serve a dict of objects. ``docs/internals/plain-loops.md`` gives the reasons.

The loop:

- ``loop`` runs ``epochs()``, ``steps()`` and ``enumerate()``, and chooses the moment of a save.
- ``resuming`` leads the loop back to the position of its checkpoint.
- ``passes`` starts a loader, and ``work`` sees what a step has done.
- ``moments`` copies the generators and the small values, so that a resume can enter an epoch at its top.
- ``refusals`` finds the scripts that a resume would harm, and ``streams`` the streams.

The state:

- ``state`` is the script's dict. ``parts`` reads and sets each kind of object in it, and ``extras`` adds what no
  ``state_dict()`` contains.
- ``records`` is the stored format, with the position of the loop.
- ``writing`` saves, with the buffers of ``copies``, and ``reading`` loads. ``shards`` does both for DTensors.
- ``loadable`` keeps the files within what ``weights_only`` can load.
- ``checksums`` finds what is equal on all ranks, and ``trees`` walks through a ``state_dict()``.
"""
