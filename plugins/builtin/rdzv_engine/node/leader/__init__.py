"""What a node does only while it leads, and the lease that lets it lead. Begin with ``leading``.

- ``lease`` says whether this node is the leader.
- ``leading`` reads the roster, calls ``machine/decide.py``, and writes the decision.
- ``late_pushes`` keeps the leader from believing an old roster.
- ``leader_events`` reports the decisions, and ``round_faults`` reports each fault of a round once, for the history.
"""
