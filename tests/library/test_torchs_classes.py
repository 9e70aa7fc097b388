"""Programs and backends that were written for torch pass us torch's parameters, and raise torch's errors."""

from __future__ import annotations

import logging
import pkgutil
from contextlib import closing

import pytest
from rdzv_testing.memory import MemoryBackend, MemoryStore
from torch.distributed.elastic import rendezvous as torchs

import rdzv_core
from tests.library.runs import Run

pytestmark = [
    pytest.mark.needs_torch,
    pytest.mark.filterwarnings("ignore:The rendezvous backend 'etcd' is deprecated"),
]


def join_alone(handler) -> None:
    try:
        assert handler.next_rendezvous().world_size == 1
    finally:
        handler.shutdown()


def test_the_registry_and_its_creators_take_torchs_parameters(run: Run):
    parameters = torchs.RendezvousParameters(**run.arguments(1, 1))
    join_alone(rdzv_core.get_rendezvous_handler(parameters))


@pytest.mark.parametrize(("backend", "plugin"), [("redis", "redis"), ("etcd-v2", "etcd"), ("c10d", "c10d")])
def test_create_backend_and_create_handler_take_torchs_parameters(run: Run, plugin: str):
    parameters = torchs.RendezvousParameters(**run.arguments(1, 1))
    create_backend = pkgutil.resolve_name(f"rdzv_{plugin}:create_backend")
    created, store = create_backend(parameters)
    join_alone(rdzv_core.create_handler(store, created, parameters))


class PortedBackend(torchs.dynamic_rendezvous.RendezvousBackend):
    """A backend of level 1. It raises the listed errors, one in each call. A write fails after it was applied."""

    name = "ported"

    def __init__(self, *, read_errors=(), write_errors=()):
        self._memory = MemoryBackend(MemoryStore(), "job")
        self._read_errors = list(read_errors)
        self._write_errors = list(write_errors)
        self.writes = 0

    def get_state(self):
        if self._read_errors:
            raise self._read_errors.pop()
        return self._memory.get_state()

    def set_state(self, state, token=None):
        self.writes += 1
        answer = self._memory.set_state(state, token)
        if self._write_errors:
            raise self._write_errors.pop()
        return answer


class ThrottledError(torchs.RendezvousConnectionError):
    pass


Namesake = type("RendezvousConnectionError", (Exception,), {})


@pytest.mark.parametrize(
    ("raised", "seen"),
    [
        (torchs.RendezvousConnectionError, rdzv_core.RendezvousConnectionError),
        (ThrottledError, rdzv_core.RendezvousConnectionError),
        (torchs.RendezvousStateError, rdzv_core.RendezvousStateError),
        (torchs.RendezvousError, torchs.RendezvousError),
        (Namesake, Namesake),
    ],
)
def test_only_two_classes_of_torch_are_translated(raised, seen):
    backend = rdzv_core.RegisterCoordination(PortedBackend(read_errors=[raised("It is busy.")]))
    with pytest.raises(seen, match="It is busy"):
        backend.get_state()


def test_a_translated_error_shows_its_cause_without_secrets():
    error = torchs.RendezvousConnectionError("See inner exception for details.")
    error.__cause__ = OSError("no route to mystore://ann:hunter2@db")
    with pytest.raises(rdzv_core.RendezvousConnectionError, match="OSError: no route to") as caught:
        rdzv_core.RegisterCoordination(PortedBackend(read_errors=[error])).get_state()
    assert "hunter2" not in str(caught.value)
    assert not caught.value.maybe_applied


def test_a_write_that_fails_with_torchs_error_may_have_been_applied():
    ported = PortedBackend(write_errors=[torchs.RendezvousConnectionError("The answer is lost.")])
    with closing(rdzv_core.RegisterCoordination(ported)) as backend:
        state, _, was_written = backend.set_state(b"round 1")
    assert (state, was_written, ported.writes) == (b"round 1", True, 1)


@pytest.mark.parametrize("level", [1, 2])
def test_a_join_outlasts_an_outage_with_torchs_error(level: int, caplog):
    errors = [torchs.RendezvousConnectionError("It is busy.") for _ in range(4)]

    class PortedLevel2(MemoryBackend):
        def _enter(self):  # each call begins here
            if errors:
                raise errors.pop()
            return super()._enter()

    backend = PortedBackend(read_errors=errors) if level == 1 else PortedLevel2(MemoryStore(), "job")
    join_alone(rdzv_core.DynamicRendezvousHandler.from_backend("job", None, backend, 1, 1, "127.0.0.1"))
    assert not [record for record in caplog.records if record.levelno >= logging.ERROR]
