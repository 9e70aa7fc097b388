"""A law that fails tells the author which call to look at."""

from __future__ import annotations

import socket
from unittest.mock import Mock

import pytest
from rdzv_testing.conformance import RegisterConformance
from rdzv_testing.proxy import FaultProxy, ProxyBackDoor
from rdzv_testing.register_laws import lost_answer

from rdzv_core import RendezvousConnectionError

WON = b"state", 1, True
SOON = 60.0


@pytest.mark.parametrize(
    ("read", "text"),
    [
        (None, "get_state() returned None"),
        (RendezvousConnectionError("The store does not answer."), f"set_state() returned {WON}"),
    ],
)
def test_it_names_the_call_that_did_not_raise(read, text):
    backend = Mock(get_state=Mock(side_effect=[read]), set_state=Mock(return_value=WON))
    with pytest.raises(pytest.fail.Exception) as caught:
        RegisterConformance().test_a_lost_connection_is_a_connection_error_in_time(backend, Mock())
    assert str(caught.value) == f"{text} without a store; it must raise RendezvousConnectionError"


class ReadTimeoutError(Exception):
    """A client library's timeout, which is no ``TimeoutError``."""


def caused_by(cause: Exception) -> RendezvousConnectionError:
    error = RendezvousConnectionError("Cannot write to the store.")
    error.__cause__ = cause
    return error


RACES = {
    "Guard its connection": lambda laws, client: laws.test_it_is_safe_from_many_threads(client),
    "A conflict is no error": lambda laws, client: laws.test_one_of_many_rivals_wins(lambda _: client, Mock(), "run"),
    "go on without an error": lambda laws, client: laws.test_first_calls_at_once_all_succeed(lambda _: client, "run"),
}
"""The laws in which writes race, by their advice for an error that is no timeout."""


@pytest.mark.parametrize("usual_advice", RACES)
@pytest.mark.parametrize(
    ("error", "is_timeout"),
    [
        (TimeoutError(), True),
        (caused_by(TimeoutError()), True),
        (caused_by(ReadTimeoutError()), True),
        (RendezvousConnectionError("The write timed out."), True),
        (RendezvousConnectionError("Read timeout on the store's URL."), True),
        (RendezvousConnectionError("The store did not answer within 3 s."), True),
        (caused_by(RuntimeError("another command is in progress")), False),
        (RendezvousConnectionError("412 Precondition Failed (lock_timeout=2, timeout=3)."), False),
    ],
    ids=repr,
)
def test_the_advice_for_rival_writes_names_a_timeout_only_if_there_was_one(error, is_timeout, usual_advice):
    client = Mock(get_state=Mock(return_value=None), set_state=Mock(side_effect=error))
    with pytest.raises(AssertionError) as caught:
        RACES[usual_advice](RegisterConformance(), client)

    assert ("The call timed out while" in str(caught.value)) == is_timeout
    assert (usual_advice in str(caught.value)) != is_timeout


class BackDoor(ProxyBackDoor):
    def __init__(self, proxy: FaultProxy) -> None:
        self.proxy = proxy

    def read_register(self, run_id: str) -> bytes:
        return b"before"


@pytest.mark.parametrize("maybe_applied", [False, True])
def test_it_says_which_answer_was_lost(maybe_applied):
    def log_in_and_fail(state, token=None):
        if token is None:
            return WON
        with socket.create_connection((proxy.host, proxy.port), SOON) as client, server.accept()[0] as served:
            client.sendall(b"LOGIN")
            served.settimeout(SOON)
            served.recv(5)
        raise RendezvousConnectionError("The connection broke.", maybe_applied=maybe_applied)

    law = RegisterConformance().test_an_unsure_write_says_so_or_finds_out
    with socket.create_server(("127.0.0.1", 0)) as server, FaultProxy(*server.getsockname()) as proxy:
        server.settimeout(SOON)
        assert lost_answer(BackDoor(proxy)).startswith("The proxy dropped no answer.")
        with pytest.raises(AssertionError, match=r"not applied\. The proxy dropped the answer to b'LOGIN'\. .*`write`"):
            law(Mock(set_state=log_in_and_fail), BackDoor(proxy), "run")
