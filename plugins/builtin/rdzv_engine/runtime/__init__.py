"""The engine's I/O: everything that waits, or that uses a clock, a thread, a socket or a store."""
