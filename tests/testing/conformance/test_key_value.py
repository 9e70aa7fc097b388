"""A store whose keys expire, with the few members that an author writes, keeps the laws of level 2."""

from __future__ import annotations

import copy
import threading
import time
from typing import Any

import msgspec
import pytest
from rdzv_testing.conformance import CoordinationConformance, Power

from rdzv_core import KeyValueBackend, RendezvousStateError
from rdzv_core.kit import key_value
from tests.between_waits import BetweenWaits


class ExpiringValues:
    """The values of all runs: by run and key a value, its version, and when it expires."""

    def __init__(self) -> None:
        self.values: dict[tuple[str, str], tuple[bytes, int, float]] = {}
        self.version = 0
        self.changed = threading.Condition()

    def put(self, run_id: str, key: str, value: bytes, ttl: float) -> int:
        with self.changed:
            self.version += 1
            self.values[run_id, key] = value, self.version, time.monotonic() + ttl
            self.changed.notify_all()
            return self.version

    def find(self, run_id: str, prefix: str) -> dict[str, Any]:
        with self.changed:
            return {
                key: (value, version)
                for (run, key), (value, version, expires) in self.values.items()
                if run == run_id and key.startswith(prefix) and time.monotonic() < expires
            }

    def wipe(self, run_id: str) -> None:
        with self.changed:
            self.values = {where: what for where, what in self.values.items() if where[0] != run_id}
            self.changed.notify_all()


class DictBackend(KeyValueBackend):
    name = "shelf"

    def __init__(self, store: ExpiringValues, run_id: str) -> None:
        super().__init__(run_id)
        self.store = store
        self.is_closed = False

    def __reduce__(self):
        raise TypeError("A DictBackend keeps its values in this process only.")

    def read_value(self, key):
        return self.store.find(self.run_id, key).get(key, (None, 0))

    def write_value(self, key, value, ttl, version):
        with self.store.changed:
            return self.store.put(self.run_id, key, value, ttl) if self.read_value(key)[1] == version else None

    def watch_values(self, prefix, is_news, timeout):
        end = time.monotonic() + timeout
        with self.store.changed:
            while not is_news(found := self.store.find(self.run_id, prefix)):
                left = end - time.monotonic()
                if left <= 0 or self.is_closed:
                    break
                self.store.changed.wait(min(left, 0.1))  # nothing wakes it when a value expires
            return found

    def delete_values(self):
        self.store.wipe(self.run_id)

    def close(self):
        with self.store.changed:
            self.is_closed = True
            self.store.changed.notify_all()


class DictBackDoor:
    def __init__(self, store: ExpiringValues) -> None:
        self.store = store
        self.wipe = store.wipe
        self.saved: Any = None

    def read_register(self, run_id: str) -> bytes | None:
        value, _ = self.store.find(run_id, "run.register").get("run.register", (None, 0))
        return None if value is None else msgspec.msgpack.decode(value)["state"]

    def write_register(self, run_id: str, state: bytes) -> None:
        value = msgspec.msgpack.encode({"state": state, "token": "of a stranger", "ttl": 60})
        self.store.put(run_id, "run.register", value, 60)

    def snapshot(self) -> None:
        self.saved = copy.copy(self.store.values), self.store.version

    def roll_back(self) -> None:
        with self.store.changed:
            self.store.values, self.store.version = self.saved
            self.store.changed.notify_all()


def test_a_leader_writes_its_pages_again_only_when_half_of_their_time_is_over(monkeypatch):
    """A large run has hundreds of pages."""
    now = 0.0
    monkeypatch.setattr(key_value.time, "monotonic", lambda: now)
    store = ExpiringValues()
    backend = DictBackend(store, "run")
    backend.announce("n1", 1, b"", 1000.0)
    backend.set_state(b"state")
    backend.publish("g", [b"page"], 600.0)

    def writes() -> int:
        before = store.version
        assert backend.keep_alive("n1", 1, 1000.0, keep=600.0, group="g").leads
        return store.version - before

    record_and_lease, register_and_page = 2, 2
    assert writes() == record_and_lease + register_and_page
    assert writes() == record_and_lease
    now = 300.0
    assert writes() == record_and_lease + register_and_page
    DictBackend(store, "run").withdraw("n2", 1, 60.0, keep=60.0)
    assert writes() == record_and_lease + register_and_page, "a node that left has shortened their time"


def test_only_the_first_node_that_leaves_an_ended_run_writes_its_pages():
    store = ExpiringValues()
    backend = DictBackend(store, "run")
    backend.set_state(b"state")
    backend.publish("g", [b"page"], 600.0)
    pages = [store.find("run", "page.")]
    for node_id in ("n1", "n2"):
        DictBackend(store, "run").withdraw(node_id, 1, 60.0, keep=60.0)
        pages.append(store.find("run", "page."))
    assert pages[0] != pages[1] == pages[2]


def test_a_lease_that_expires_ends_the_wait_for_the_register():
    """A node sees a renewal only at its own keep-alive, so its timer is late by up to one interval."""
    answers = []

    class Expiring(DictBackend):
        def watch_values(self, prefix, is_news, timeout):
            answers.extend(map(is_news, ({}, self.store.find("run", prefix), {})))
            return {}

    backend = Expiring(ExpiringValues(), "run")
    backend.announce("leader", 1, b"", 60.0)
    assert backend.wait_state(None, 60.0) is None
    assert answers == [False, False, True]


def test_a_longer_time_is_not_shortened(monkeypatch):
    now = 0.0
    monkeypatch.setattr(key_value.time, "monotonic", lambda: now)
    backend = DictBackend(ExpiringValues(), "run")
    for seconds in (600.0, 60.0):
        backend.publish("g", [b"page"], seconds)
        backend.remember(b"entry", seconds)
    now = 599.0
    assert (backend.page("g", 0), backend.history()) == (b"page", (b"entry", b"entry"))


def test_a_node_that_is_withdrawn_during_its_keep_alive_does_not_lead():
    store = ExpiringValues()
    other = DictBackend(store, "run")

    class Slow(DictBackend):
        def write_value(self, key, value, ttl, version):
            if key == "run.lease":
                other.withdraw("n1", 2, 60.0)
            return super().write_value(key, value, ttl, version)

    other.announce("n1", 1, b"", 60.0, lead=False)
    answer = Slow(store, "run").keep_alive("n1", 1, 60.0)
    assert (answer.known, answer.leads) == (False, False)
    assert other.announce("n2", 1, b"", 60.0).leads


def test_what_nobody_can_read_is_an_error_that_names_it():
    store = ExpiringValues()
    store.put("run", "run.register", b"\x81\xa1x" + b"\x91" * 100_000 + b"\xc0", 60.0)
    with pytest.raises(RendezvousStateError, match=r"^The value 'run\.register' of run 'run' cannot be read: "):
        DictBackend(store, "run").get_state()


class TestKeyValueBackend(BetweenWaits, CoordinationConformance):
    late_notice = 0.1
    powers = frozenset({Power.ROLL_BACK})

    @pytest.fixture
    def store(self):
        return ExpiringValues()

    @pytest.fixture
    def make_backend(self, store):
        return lambda run_id: DictBackend(store, run_id)

    @pytest.fixture
    def back_door(self, store):
        return DictBackDoor(store)
