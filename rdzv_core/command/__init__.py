"""The command ``rdzv``: see the runs on a store and end them, check a store, or start one.

A plugin adds a command with an entry point in the group ``rdzv_core.commands``: a function that declares its arguments
on an ``ArgumentParser``, and returns an :data:`Action`. Its docstring is the help.
"""

from rdzv_command import Action, add_store_arguments, main

__all__ = ["Action", "add_store_arguments", "main"]
