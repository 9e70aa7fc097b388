"""Turns what the probe has seen into a verdict. Nothing here has a clock, a file or a process."""
