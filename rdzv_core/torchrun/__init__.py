"""Adapts our handler to torchrun. ``docs/inside-torch.md`` lists what torchrun does, and what we do about it.

Nothing here decides when workers stop, restart or count as failed hosts. That is split like this:

* ``torchrun/rules/supervise.py`` decides how a launcher goes on; ``supervision`` asks it, and carries its orders out.
* ``group`` knows the processes of the workers and how they have ended; ``processes`` and ``writes`` look at ``/proc``.
* ``workers`` reads what the workers say through ``rdzv_core.worker``; ``steps`` and ``stacks`` make reports of that.
* The leader judges the reports of all nodes: ``outcome``, ``verdicts`` and ``fitness`` in ``dynamic/machine/``.
"""
