"""Nonsense in the store, and hosts that are slow on purpose: no node hangs or crashes."""

from __future__ import annotations

from contextlib import closing, suppress

import msgspec
import pytest
import torch.distributed as dist
from hypothesis import given
from hypothesis import strategies as st
from rdzv_c10d.commands import peek
from rdzv_c10d.coordination import C10dCoordinationBackend
from rdzv_c10d.keys import RunKeys

from rdzv_core.errors import RendezvousError
from tests.damage import damaged

pytestmark = pytest.mark.needs_torch

LONG = 60.0
KEYS = RunKeys("run")
STORED = [KEYS.state, KEYS.log, KEYS.log_entry(1), KEYS.node("n1"), KEYS.page("group", 0)]
CALLS = [
    lambda b: b.get_state(),
    lambda b: b.set_state(b"state"),
    lambda b: b.announce("n1", 1, b"record", LONG),
    lambda b: b.keep_alive("n1", 1, LONG, keep=LONG),
    lambda b: b.roster(),
    lambda b: b.publish("group", [b"page"], LONG),
    lambda b: b.page("group", 0),
    lambda b: b.withdraw("n1", 1, LONG, keep=LONG),
    lambda b: b.forget(),
]
SIMPLE = st.none() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.text() | st.binary()
JUNK = st.recursive(SIMPLE, lambda inner: st.lists(inner, max_size=3))


class Here:
    """A store in this process, as the source of clients."""

    where = "the store here"

    def __init__(self):
        self.store = dist.HashStore()

    def open(self):
        return self.store, None

    def report_failure(self):
        pass

    def keep_hosting(self, seconds):
        pass

    def close(self):
        pass


def backend_at(source):
    return closing(C10dCoordinationBackend(source, "run", call_timeout=LONG))


@pytest.mark.fuzz
def test_malformed_stored_values_raise_only_rendezvous_errors():
    valid = Here()
    with backend_at(valid) as backend:
        for call in CALLS[1:6]:
            call(backend)
    stored = {key: peek(valid.store, key) for key in STORED}

    @given(st.data())
    def check(data):
        source = Here()
        for key, value in stored.items():
            source.store.set(key, value)
        key = data.draw(st.sampled_from(STORED))
        values = st.binary(min_size=1) | st.integers().map(lambda number: str(number).encode())
        if key not in (KEYS.log, KEYS.page("group", 0)):
            values |= damaged(msgspec.msgpack.decode(stored[key]), JUNK).map(msgspec.msgpack.encode)
        source.store.set(key, data.draw(values))
        with backend_at(source) as backend:
            for call in data.draw(st.permutations(CALLS)):
                with suppress(RendezvousError):
                    call(backend)

    check()
