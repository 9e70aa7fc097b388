"""The decisions of the rendezvous, as pure functions: no clock, threads, logs, randomness or I/O.

The shared words are in ``docs/internals/glossary.md``. This package adds:

* The register's *ledger* counts the rounds that have failed.

Most functions take the same arguments. ``view.py`` declares ``view`` and ``groups``, ``rules.py`` declares ``rules``
and ``policy``, and ``decision.py`` declares ``timers`` and ``stamp``.
"""
