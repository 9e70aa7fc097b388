"""The places where the launchers of a round wait for each other, in the store of rank 0.

Begin with ``joining``. The members meet at a round's start in ``arrival``, before a planned restart in ``departure``,
and at the job's end in ``exit_barrier``.
"""
