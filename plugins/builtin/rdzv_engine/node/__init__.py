"""The protocol of one node, as generators that yield orders. It has no thread, clock or socket: see ``orders``.

The shared words are in ``docs/internals/glossary.md``. This package adds:

* The *stage* says where this node is: idle, waiting for a round, or in one. The *follower* moves it on.
* The *replica* is this node's copy of the register.
"""
