"""How long a client waits for Sentinels, or for the nodes of a cluster, if some are slower than others."""

from __future__ import annotations

import threading
import time
from contextlib import closing
from dataclasses import replace

import pytest
from rdzv_redis.login import Dialler
from rdzv_redis.target import target_of
from rdzv_redis.witnesses import ask_all
from rdzv_testing.conformance import Waiting

from rdzv_core.endpoint import Address
from rdzv_core.kit.patience import Patience

READ_TIMEOUT = 1000.0


@pytest.fixture
def ask_both(valkey, proxy):
    """Asks one server under two addresses, with a deadline that is far away. Returns the two answers."""
    login = replace(target_of(valkey.endpoint, {}, {}), read_timeout=READ_TIMEOUT)
    addresses = [Address(host=server.host, port=server.port) for server in (valkey, proxy)]

    def ask_both(question, **how):
        deadline = time.monotonic() + 10 * READ_TIMEOUT
        asking = Waiting(lambda: ask_all(dialler, login, addresses, question, deadline=deadline, **how))
        return list(asking.result().values())

    with closing(Dialler(Patience(READ_TIMEOUT))) as dialler:
        yield ask_both


@pytest.fixture
def may_answer():
    event = threading.Event()
    yield event
    event.set()


def test_the_next_server_is_asked_while_the_first_is_silent(ask_both, may_answer):
    right_to_be_silent = threading.Lock()

    def question(*_):
        if right_to_be_silent.acquire(blocking=False):
            may_answer.wait()
        return "answer"

    assert "answer" in ask_both(question, is_enough=lambda answers: "answer" in answers.values(), pause=0.2)


@pytest.mark.parametrize(("share_of_timeout", "counts"), [(0.5, True), (0.9, False)])
def test_after_a_fast_answer_a_slow_server_gets_its_share_of_the_timeout(
    ask_both, may_answer, valkey, monkeypatch, share_of_timeout, counts
):
    clock = [time.monotonic()]
    monkeypatch.setattr("rdzv_redis.witnesses.monotonic", lambda: clock[-1])

    def question(stream, address, deadline):
        if address.port == valkey.port:
            return "fast"
        may_answer.wait()
        return "slow"

    def let_time_pass(answers):
        if "fast" in answers.values():
            clock.append(clock[0] + share_of_timeout * READ_TIMEOUT)
            may_answer.set()
        return False

    assert ("slow" in ask_both(question, is_enough=let_time_pass)) == counts
