"""Backends that each have one flaw that a real backend could have. Importing a module adds its own to ``FLAWS``."""

from tests.testing.conformance.broken import outages, records, register, retention, waits  # noqa: F401
