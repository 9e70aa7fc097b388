"""What the kit does without a new thread, or without an ephemeral port."""

from __future__ import annotations

import socket
from unittest.mock import Mock

import pytest

from rdzv_core.kit.dialling import NoThreadError, in_thread
from rdzv_core.kit.interfaces import describe_useless_host_name
from rdzv_core.kit.tcp_store import listen_at
from tests.shortages import no_ephemeral_ports, no_threads

SOON = 20.0
HERE = "127.0.0.1"


def test_call_without_a_thread_fails_as_a_connection_does_and_names_the_limit():
    call = Mock()
    with no_threads(), pytest.raises(OSError, match="can't start new thread: check ulimit -u"):
        in_thread(call).result(SOON)
    call.assert_not_called()


def test_runtime_error_of_a_call_is_not_taken_for_a_lack_of_threads():
    failure = in_thread(Mock(side_effect=RuntimeError("a bug"))).exception(SOON)
    assert isinstance(failure, RuntimeError)
    assert not isinstance(failure, NoThreadError)


@pytest.mark.needs_torch
def test_store_call_waits_for_a_thread():
    from rdzv_core.kit.store_call import call_store

    shortage = no_threads()

    def end_shortage() -> bool:
        shortage.__exit__(None, None, None)
        return True

    with shortage:
        assert call_store(lambda _: "answer", end_shortage) == "answer"


@pytest.mark.needs_torch
def test_store_call_that_gets_no_thread_in_time_warns_and_has_no_result(caplog):
    from rdzv_core.kit.store_call import call_store

    with no_threads():
        assert call_store(lambda _: "answer", lambda: False) is None
    assert "ulimit -u" in caplog.text


def test_host_name_is_not_blamed_for_a_lack_of_threads():
    with no_threads():
        assert describe_useless_host_name() == ""


def test_host_name_is_judged_by_its_address_although_the_ports_are_used_up(monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: HERE)
    with no_ephemeral_ports():
        assert describe_useless_host_name().endswith(f"leads to {HERE}")


def test_listeners_get_fallback_ports_with_gaps_if_the_ephemeral_ports_are_used_up():
    with no_ephemeral_ports(), listen_at(HERE, None) as first, listen_at(HERE, None) as second:
        low, high = sorted(listener.getsockname()[1] for listener in (first, second))
    assert 61000 <= low < high - 1 < 62000


@pytest.mark.parametrize(("ports", "tried"), [(None, 0), ([29500], 29500)])
def test_ephemeral_or_given_port_comes_before_any_fallback_port(monkeypatch, ports, tried):
    listen = Mock()
    monkeypatch.setattr("rdzv_core.kit.tcp_store.listen", listen)
    listen_at(HERE, ports)
    listen.assert_called_once_with(HERE, tried)


def test_given_ports_that_are_taken_have_no_fallback():
    with listen_at(HERE, None) as taken, pytest.raises(OSError, match="in use"):
        listen_at(HERE, [taken.getsockname()[1]])
