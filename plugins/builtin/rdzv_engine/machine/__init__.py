"""The state machine of the rendezvous, as pure functions: no clock, threads, logs, randomness or I/O.

Begin with ``decide``, which says what a leader writes. ``follow`` says what the register then means for one node, such
as a rank, or waiting as a spare. ``news`` is what a node's other threads know, and ``overview`` is what ``rdzv show``
says.

These four modules build on three folders. Each folder imports only from those below it:

========== ==================================================
``rounds`` when a round forms, restarts and ends
``faults`` why a round has failed, and which host is to blame
``state``  what nodes store, and what a leader sees
========== ==================================================

The shared words are in ``docs/internals/glossary.md``. This package adds:

* The register's *ledger* counts the rounds that have failed.

Most functions take the same arguments. In ``state``, ``view.py`` declares ``view`` and ``groups``, ``rules.py``
declares ``rules`` and ``policy``, and ``decision.py`` declares ``timers`` and ``stamp``.
"""
