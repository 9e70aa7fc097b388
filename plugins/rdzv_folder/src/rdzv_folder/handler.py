"""The handler. A node that waits alone says that its folder may not be shared."""

from __future__ import annotations

import logging

from rdzv_core import DynamicRendezvousHandler, RendezvousParameters, open_handler
from rdzv_core.api import Observers
from rdzv_core.events import Event, JoinGivenUp, RoundAwaited, RoundCompleted, RunClosed
from rdzv_core.options import OptionValues

from .backend import FolderBackend
from .diagnostics import doubt_on_sharing
from .options import FOLDER_OPTIONS, read_endpoint

logger = logging.getLogger("rdzv_core.folder")


def open_folder_handler(params: RendezvousParameters) -> DynamicRendezvousHandler:
    """Create the handler. See :func:`rdzv_folder.create_handler`."""
    folder = read_endpoint(params.endpoint)
    backend: FolderBackend

    def connect(values: OptionValues) -> tuple[FolderBackend, None]:
        """Create the backend; it has no network endpoint. ``open_handler`` calls this before it returns."""
        nonlocal backend
        is_default = values.sources["read_timeout"] == "default"  # the backend then chooses it by the file system
        timeout = None if is_default else values["read_timeout"]
        backend = FolderBackend(folder, params.run_id, timeout)
        return backend, None

    def note_end(event: Event) -> None:
        if isinstance(event, RunClosed):
            backend.has_ended = True  # the backend then deletes the run's keys when this node leaves

    handler: DynamicRendezvousHandler = open_handler(params, connect, options=FOLDER_OPTIONS, location=str(folder))
    handler.observe(Observers(events=note_end))
    if params.max_nodes > 1:
        handler.observe(Observers(events=_AloneWarning(backend)))
    return handler


class _AloneWarning:
    """Warns once if this node sees no other node, since its folder may not be shared.

    Some node is always the first to arrive. So on a network file system, the warning comes only after a minute alone.
    """

    def __init__(self, backend: FolderBackend) -> None:
        self._backend = backend
        self._was_alone = False
        self._is_settled = False  # it has warned, or need not

    def __call__(self, event: Event) -> None:
        # RoundAwaited comes after a second of waiting, and then each minute. Its ``here`` counts the waiting nodes, and
        # ``others`` lists nodes that were started with another --nnodes. ``world`` counts the nodes of a round.
        match event:
            case RoundAwaited(here=1, others=()):
                # Warn at the second such event. A local file system is rarely shared, so there, warn at the first.
                if self._was_alone or self._backend.mount.is_local:
                    self._warn()
                self._was_alone = True
            case RoundCompleted(world=1) | JoinGivenUp(error="RendezvousTimeoutError") if self._was_alone:
                self._warn()  # the wait has ended, and nobody has come
            case RoundAwaited(here=nodes) | RoundCompleted(world=nodes) if nodes > 1:
                self._is_settled = True  # another node uses the folder

    def _warn(self) -> None:
        if not self._is_settled:
            self._is_settled = True
            doubt = doubt_on_sharing(self._backend.folder, self._backend.mount)
            logger.warning("This node has seen no other node in run '%s'. %s", self._backend.run_id, doubt)
