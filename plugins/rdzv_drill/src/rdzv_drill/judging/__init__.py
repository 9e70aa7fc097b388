"""Turns what the probe has seen into a verdict. Nothing here has a clock, a file or a process.

- ``trials`` plans the starts of the job, ``goals`` says when each is killed, and ``starts`` holds what each has done.
- ``history`` joins the earlier starts, and ``pairing`` pairs each repeated step with its first run.
- ``state``, ``tensors``, ``data``, ``epochs`` and ``results`` compare those pairs.
- ``launches`` finds what the command has changed above torchrun.
- ``verdict`` draws the conclusion, in the terms of ``findings``.

A *replay* pairs the updates that one rank has repeated with their first run. In each pair, ``was`` is the first run,
and ``now`` is the repetition. Each finding becomes one row of the report.
"""
