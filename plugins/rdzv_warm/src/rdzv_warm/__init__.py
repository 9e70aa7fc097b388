"""Keeps the next workers of torchrun ready, so that a restart does not wait for Python and its imports.

- ``hooks`` and ``options`` are the plugin. ``hint`` suggests it to those who have not turned it on.
- ``agent`` hooks into torch's launcher, ``pool`` keeps a standby for each worker, and ``process`` controls one.
- ``standby/`` runs in the future worker, and ``channel`` carries the messages between it and the launcher.
- ``guesses`` has all that the plugin guesses about a program, each with its reason.

The shared words are in ``docs/internals/glossary.md``. This package adds:

* A standby *declines* by exiting, so that the worker has a cold start.
* The *round's variables*, such as ``RANK``, are those of the environment that are unknown until the round has formed.
"""
