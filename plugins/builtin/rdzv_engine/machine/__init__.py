"""The decisions of the rendezvous, as pure functions: no clock, threads, logs, randomness or I/O.

The shared words are in ``docs/internals/glossary.md``. This package adds:

* The register's *ledger* counts the rounds that have failed. A *futile* one made no progress.
* A member has *dropped out* if it has failed, has left its round, or is lost.
* A member is *done for good* if it has finished and joins no further round, like an older launcher.

Most functions take the same arguments. ``view.py`` declares ``view`` and ``groups``, ``rules.py`` declares ``rules``
and ``policy``, and ``decision.py`` declares ``timers`` and ``stamp``.
"""
