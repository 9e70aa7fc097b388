"""Imports python-etcd, the client library of the v2 API, on first use."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from rdzv_core.errors import RendezvousConnectionError


def python_etcd() -> Any:
    """Return the module ``etcd`` of python-etcd.

    Raises:
        RendezvousConnectionError: It is not installed, or does not work here.
    """
    try:
        library = import_module("etcd")
        library.Client  # noqa: B018 - another distribution may own the name
    except Exception as error:  # a library of 2017 can fail in any way with newer ones
        raise RendezvousConnectionError(
            f"etcd's v2 API needs python-etcd, which cannot be imported here ({type(error).__name__}: {error}): "
            "pip install python-etcd==0.4.5, or use the backend etcd-v3, which does not need it.",
            permanent=True,
            backend="etcd-v2",
        ) from error
    return library
