"""Creates the handler for a ``torchrun.handlers`` entry point."""

from rdzv_launcher.entry import create_handler_for_torchrun

__all__ = ["create_handler_for_torchrun"]
