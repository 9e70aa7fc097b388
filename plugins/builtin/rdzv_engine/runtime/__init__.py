"""The engine's I/O: everything that waits, or that uses a clock, a thread, a socket or a store.

The shared words are in ``docs/internals/glossary.md``.
"""

from rdzv_core.errors import refuse_windows

refuse_windows()
