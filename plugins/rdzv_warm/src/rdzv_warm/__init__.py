"""Keeps the next workers of torchrun ready, so that a restart does not wait for Python and its imports.

A *standby* is a process that runs the program's imports in advance, and then becomes the worker.

- ``hooks`` and ``options`` are the plugin. ``hint`` suggests it to those who have not turned it on.
- ``agent`` hooks into torch's launcher, ``pool`` keeps a standby for each worker, and ``process`` controls one.
- ``standby/`` runs in the future worker, and ``channel`` carries the messages between it and the launcher.
- ``guesses`` has all that the plugin guesses about a program, each with its reason.
"""
