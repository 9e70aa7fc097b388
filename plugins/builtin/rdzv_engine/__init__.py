"""The protocol of the rendezvous, which is the same on every store. ``docs/internals/protocol.md`` has its rules.

This package is private: programs import from ``rdzv_core``. Each folder imports only from those below it:

=========== =========================================================================
``runs``    reads and changes a run from outside
``runtime`` ``DynamicRendezvousHandler``, and all that has threads, clocks or sockets
``node``    one node's part in a run, as generators that yield orders
``history`` what the history of a run holds, and how it adds up
``machine`` the decisions, as pure functions; ``wire`` encodes their values
=========== =========================================================================
"""
