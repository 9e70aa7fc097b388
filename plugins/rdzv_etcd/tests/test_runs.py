"""Lists of runs, and reading many runs."""

from __future__ import annotations

from contextlib import closing

import pytest
from rdzv_etcd import EtcdV3RendezvousBackend, listing


@pytest.fixture
def connect(etcd35, run_id):
    """Returns a function that opens a run under a prefix of this test."""
    backends = []

    def connect(run: str) -> EtcdV3RendezvousBackend:
        options = {"key_prefix": f"list-{run_id.encode().hex()}", "read_timeout": 60}
        backends.append(EtcdV3RendezvousBackend.connect(etcd35.endpoint, run, options))
        return backends[-1]

    yield connect
    for backend in backends:
        backend.close()


@pytest.mark.parametrize("page_size", [1, 2, 3, 1000])
def test_each_run_is_listed_wherever_a_page_ends(connect, monkeypatch, page_size):
    monkeypatch.setattr(listing, "KEYS_PER_REQUEST", page_size)
    ended = ("job", "job-1", "job/1", "job0")  # the keys of these ids lie next to each other
    for run in ended:
        for entry in (b"1", b"2"):
            connect(run).remember(entry, 60.0)
    for run in ("job-1", "new"):
        connect(run).set_state(b"state")

    assert (connect("any").runs(), connect("any").remembered_runs()) == (("job-1", "new"), ended)


def test_a_list_skips_the_rest_of_a_long_history(connect, monkeypatch):
    monkeypatch.setattr(listing, "KEYS_PER_REQUEST", 2)
    writer, reader = connect("job"), connect("any")
    for number in range(10):
        writer.remember(b"%d" % number, 60.0)

    assert (reader.remembered_runs(), reader.usage.calls) == (("job",), 2)


def test_another_run_is_read_with_the_same_client_which_stays_open(connect):
    connect("job").set_state(b"state")
    backend = connect("any")

    with closing(backend.for_run("job")) as other:
        assert (other.get_state()[0], other.usage) == (b"state", backend.usage)
    assert backend.get_state() is None
