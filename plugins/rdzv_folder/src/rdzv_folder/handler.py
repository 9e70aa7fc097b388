"""The handler. A node that waits alone says that its folder may not be shared."""

from __future__ import annotations

import logging

from rdzv_core import DynamicRendezvousHandler, RendezvousParameters, open_handler
from rdzv_core.api import Observers
from rdzv_core.events import Event, RoundAwaited
from rdzv_core.options import OptionValues

from .backend import FolderBackend
from .examination import doubt_on_sharing
from .options import FOLDER_OPTIONS, read_endpoint

logger = logging.getLogger("rdzv_core.folder")


def open_folder_handler(params: RendezvousParameters) -> DynamicRendezvousHandler:
    """Create the handler. See :func:`rdzv_folder.create_handler`."""
    folder = read_endpoint(params.endpoint)
    backend: FolderBackend

    def connect(values: OptionValues) -> tuple[FolderBackend, None]:
        nonlocal backend
        backend = FolderBackend(folder, params.run_id, values["read_timeout"])
        return backend, None

    def warn_if_alone(event: Event) -> None:
        if isinstance(event, RoundAwaited) and event.here == 1 and not event.others and params.max_nodes > 1:
            logger.warning("This node is alone in run '%s'. %s", event.run_id, doubt_on_sharing(folder, backend.mount))

    handler: DynamicRendezvousHandler = open_handler(params, connect, options=FOLDER_OPTIONS)
    handler.observe(Observers(events=warn_if_alone))
    return handler
