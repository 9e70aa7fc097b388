"""The command ``rdzv``: inspect and manage runs, check a backend, or start a development server.

A plugin adds a command with an entry point in the group ``rdzv_core.commands``: a function that declares its arguments
on an ``ArgumentParser``, and returns an :data:`Action`. Its docstring is the help.
"""

from rdzv_command import Action, add_store_arguments, main

__all__ = ["Action", "add_store_arguments", "main"]
