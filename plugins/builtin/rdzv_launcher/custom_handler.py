"""Lets torch's agent use a handler that has its own protocol."""

from __future__ import annotations

from typing import Any

from torch.distributed.elastic.rendezvous import api as torch_api

from rdzv_core.api import RendezvousHandler
from rdzv_launcher.private_torch.torch_errors import torch_errors


class CustomHandler:
    """Passes everything on to ``handler``, and gives its errors torch's classes too. It supervises no workers."""

    def __init__(self, handler: RendezvousHandler) -> None:
        self._handler = handler

    def __getattr__(self, name: str) -> Any:
        handler = object.__getattribute__(self, "_handler")  # self._handler would recurse while it is not set
        member = getattr(handler, name)
        if name in RendezvousHandler.__abstractmethods__:  # the methods that torch's agent calls
            return torch_errors()(member)
        return member


torch_api.RendezvousHandler.register(CustomHandler)
