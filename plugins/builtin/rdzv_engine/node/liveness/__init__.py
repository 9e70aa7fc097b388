"""Who is alive: this node, the store, and the other nodes. Begin with ``presence``.

- ``presence`` announces this node's record, keeps it alive, and withdraws it.
- ``contact`` follows an outage of the store, and times the retries.
- ``losses`` withdraws the records of dead nodes. ``runtime/peers.py`` brings the evidence.
- ``cut_off_members`` keeps a live member in its round, although it cannot reach the store.
"""
