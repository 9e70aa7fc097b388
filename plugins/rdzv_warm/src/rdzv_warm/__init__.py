"""Keeps the next workers of torchrun ready, so that a restart does not wait for Python and its imports.

``standby/`` runs in the future worker. The other modules run in the launcher; ``channel`` is between the two.
"""
