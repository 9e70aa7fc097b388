"""The engine's I/O: everything that waits, or that uses a clock, a thread, a socket or a store."""

from rdzv_core.errors import refuse_windows

refuse_windows()
