"""Connects the hook plugins to a handler while the registry creates it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from rdzv_core.api import RendezvousHandler, RendezvousParameters
from rdzv_core.hooks.manager import Hooks, declared_options
from rdzv_core.options import Option
from rdzv_core.options.plugins import declare


class HookPlugins:
    """What the hook plugins add to the creation of one handler. A wrong value of an unneeded option only warns."""

    def __init__(self, hooks: Hooks | None, params: RendezvousParameters) -> None:
        self._hooks = hooks
        self._params = params
        self._options = declared_options(hooks)

        # False for a command that only looks at the run, and does not join it. It needs none of the plugins' options.
        self._joins = getattr(params, "joins", True)  # torch's parameters lack the attribute
        self._shared_with_backend: list[Option] = []  # the plugins' options whose name the backend uses too

    @contextmanager
    def options_declared(self) -> Iterator[None]:
        """Keep the creator from refusing the plugins' options, and note those whose name the backend has too."""
        with declare(self._options, unneeded=() if self._joins else self._options) as shared_with_backend:
            yield
        self._shared_with_backend = shared_with_backend

    def attach_to(self, handler: object) -> None:
        """Give the handler the plugins' callbacks, for which the plugins' options are read.

        A wrong value only warns if the option is ``unneeded``: the backend has one of the same name, or this process
        does not join the run.
        """
        if self._hooks is None or not isinstance(handler, RendezvousHandler):  # torch's own handlers have no observe()
            return

        # If the backend and a plugin share the name of an option, the user's value need only suit the backend.
        unneeded = self._shared_with_backend if self._joins else self._options
        with declare(self._options, unneeded=unneeded):
            handler.observe(self._hooks.observers(self._params.run_id, self._params.config))
