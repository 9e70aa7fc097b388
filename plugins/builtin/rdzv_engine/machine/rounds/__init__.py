"""When a round forms, when it restarts, and how the last one ends. Begin with ``new_round``.

- ``new_round`` says when enough nodes are there. ``missing_nodes`` names those that have not come in time.
- ``restarts`` ends a round for a lost member or a waiting node.
- ``reach`` says what follows if a member cannot connect to rank 0.
- ``data_loss`` makes the leader wait after the store has lost data.
- ``job_end`` writes the end of the job.
"""
