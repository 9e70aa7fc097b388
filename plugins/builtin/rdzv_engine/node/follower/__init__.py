"""What each node does to join a round, to stay in it, and to leave. Begin with ``following``.

Every node follows the register, including the leader.

- ``following`` carries out what ``machine/follow.py`` says, and gives the node its rank.
- Before a round: ``newcomer`` and ``other_key`` may refuse a new node, ``waiting`` logs what a node waits for, and
  ``join_timeout`` ends that wait. With ``hosting``, rank 0 opens the round's store.
- In a round: ``workers`` keeps the report and the notices, ``member_events`` reports restarts and drains, and
  ``restoring`` writes back what the store has lost.
- At the end: ``requests`` closes the run, and ``last_node`` prepares the register for the next job.
"""
