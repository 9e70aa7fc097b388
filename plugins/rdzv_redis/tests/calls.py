"""Makes calls that are expected to fail, and sends the server the commands that cause this."""

from __future__ import annotations

import contextlib
import dataclasses

import pytest
import redis
from rdzv_testing.conformance import Waiting

from rdzv_core.errors import RendezvousConnectionError

LONG = 60.0
HASTY = 0.1
"""Timeout of a call that is expected to time out."""


def fails(call):
    """The call's error. It must come long before the call's timeout of 60 s."""
    with pytest.raises(RendezvousConnectionError) as caught:
        Waiting(call).result(within=30)
    return caught.value


@contextlib.contextmanager
def hasty(backend):
    """Set the timeout of calls to :data:`HASTY`. Before and after it is long, for busy machines."""
    link, usual = backend._link, backend._link.target
    link.target = dataclasses.replace(usual, read_timeout=HASTY)
    link.patience.timeout = HASTY
    try:
        yield
    finally:
        link.target, link.patience.timeout = usual, usual.read_timeout


def said(call):
    """The text of the call's error; empty if there is none."""
    try:
        call()
    except RendezvousConnectionError as error:
        return str(error)
    return ""


def admin(server, *command, **login):
    with redis.Redis(host=server.host, port=server.port, **login) as client:
        return client.execute_command(*command)
