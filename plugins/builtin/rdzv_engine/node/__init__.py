"""The protocol of one node, as generators that yield orders. It has no thread, clock or socket.

Begin with ``session``. It is the node's loop, and handles each error of the store. It builds on four folders, and each
folder imports only from those below it:

============ ===========================================
``follower`` joining a round, staying in it, and leaving
``leader``   what only the leader does
``liveness`` who is alive
``base``     orders, settings, and what a node knows
============ ===========================================

The shared words are in ``docs/internals/glossary.md``. This package adds:

* The *stage* says where this node is: idle, waiting for a round, or in one. The *follower* moves it on.
* The *replica* is this node's copy of the register.
"""
