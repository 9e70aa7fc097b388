"""Which files are taken as a FileStore, and what happens when one stays locked or is cut short."""

from __future__ import annotations

import fcntl
import gc
import os

import pytest
import torch.distributed
from rdzv_c10d import create_backend, create_handler
from rdzv_testing.suite import Waiting, eventually

from rdzv_core import RendezvousParameters
from rdzv_core.errors import RendezvousConnectionError


def parameters(path, **options) -> RendezvousParameters:
    options = {"store_type": "file", "call_timeout": 20, **options}
    return RendezvousParameters("c10d", str(path), "run", 2, 2, "127.0.0.1", **options)


def open_file_store(path: str):
    return create_backend(parameters(path))[1]


@pytest.mark.parametrize(
    "content", [b"import torch\n", b"\n", b"\r\n", b"\xef\xbb\xbf", bytes(64), b"\2\0\0\0/k", b"\2\0\0\0/k\5\0\0\0ab"]
)
def test_a_file_with_other_content_is_refused_and_stays_as_it_is(tmp_path, content: bytes):
    path = tmp_path / "train.py"
    path.write_bytes(content)
    with pytest.raises(RendezvousConnectionError, match=r"train\.py.*holds something else") as told:
        open_file_store(str(path))
    assert told.value.permanent
    assert path.read_bytes() == content


def test_a_folder_a_pipe_and_a_device_are_refused(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    for path in (tmp_path, tmp_path / "pipe", os.devnull):
        with pytest.raises(RendezvousConnectionError, match="Cannot use the file"):
            open_file_store(str(path))


@pytest.mark.parametrize("typed", ["{}", '"{}"', "\ufeff{}\r\n", "c10d://{}"])
def test_a_store_in_use_opens_however_its_path_was_typed(tmp_path, typed: str):
    first = open_file_store(str(tmp_path / "store"))
    first.set("empty", "")
    first.delete_key("empty")
    first.set("key", "value")
    assert open_file_store(typed.format(tmp_path / "store")).check(["key"])


def test_one_node_needs_no_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    assert open_file_store("").add("key", 2) == 2


def test_calls_end_while_another_node_keeps_the_lock_and_work_again_afterwards(tmp_path):
    backend, _ = create_backend(parameters(tmp_path / "meet", call_timeout=0.1))
    with open(tmp_path / "meet") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with pytest.raises(RendezvousConnectionError, match=r"meet.*has the lock.*backend=folder") as told:
            backend.set_state(b"too late")
        with pytest.raises(RendezvousConnectionError, match="has the lock"):
            create_handler(parameters(tmp_path / "meet", join_timeout=0.1))
    assert not told.value.permanent
    backend._store._timeout = 20
    assert backend.get_state() is None


def test_no_thread_opens_a_store_while_another_checks_its_file(tmp_path, monkeypatch):
    """torch's constructor waits for the file's lock with the GIL, which the checking thread needs to unlock it."""
    path, link = tmp_path / "meet", tmp_path / "link"
    link.symlink_to(path)
    other, _ = create_backend(parameters(link))
    real, errors = torch.distributed.FileStore, []

    def open_store(name):
        other._store._timeout = 0.1
        try:
            other.get_state()
        except RendezvousConnectionError as error:
            errors.append(error)
        return real(name)

    monkeypatch.setattr(torch.distributed, "FileStore", open_store)
    open_file_store(str(path))
    assert errors, "another thread locked the file while a store was being opened"
    other._store._timeout = 20
    assert other.get_state() is None


def test_a_file_that_stays_locked_holds_up_no_other_file(tmp_path):
    stuck, _ = create_backend(parameters(tmp_path / "stuck", call_timeout=0.1))
    with open(tmp_path / "stuck") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with pytest.raises(RendezvousConnectionError, match="has the lock"):
            stuck.get_state()
        assert create_backend(parameters(tmp_path / "free"))[0].get_state() is None


def test_truncated_file_fails_calls_and_does_not_hang_the_destructor(tmp_path):
    backend, store = create_backend(parameters(tmp_path / "meet"))
    with open(tmp_path / "meet", "ab") as file:
        file.write(b"\2\0\0\0/k")
    with pytest.raises(RendezvousConnectionError, match=r"meet.*cut short.*backend=folder"):
        backend.get_state()
    del backend, store
    gc.collect()


def test_a_node_that_waits_alone_asks_whether_the_file_is_shared(tmp_path, caplog):
    handler = create_handler(parameters(tmp_path / "meet"))
    Waiting(handler.next_rendezvous)
    eventually("it asks", lambda: "Is it on a file system that all nodes share?" in caplog.text)
    handler.shutdown()
