"""Starts the command of a job, follows it, and ends all its processes.

- ``watching`` follows each start of the job, and decides when to kill it.
- ``job`` starts the command below a ``keeper``, which kills all that ``processes`` finds.
- ``reading`` reads the probe's journal and the job's log, and ``leftovers`` notes the checkpoints that stay.
"""
