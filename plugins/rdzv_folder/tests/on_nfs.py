"""Tests that run inside user-mode Linux: test_nfs.py starts them."""

from __future__ import annotations

import re
import secrets
import shutil
import subprocess
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
from rdzv_folder.backend import FolderBackend
from rdzv_testing.conformance import Power
from rdzv_testing.suite import eventually, together

from plugins.rdzv_folder.tests.laws import BackDoor, FolderLaws
from plugins.rdzv_folder.tests.nfs import CLIENTS, DISK, VERSIONS, count_requests, mount_point, set_power
from rdzv_core import RendezvousConnectionError


class NfsBackDoor(BackDoor):
    def traffic(self):
        self.settle()
        return sum(sum(count_requests(mount_point(v, client)).values()) for v in VERSIONS for client in CLIENTS)

    def silence(self):
        self._switch(on=False, timeout=0.3)

    def mend(self):
        self._switch(on=True, timeout=60)

    def _switch(self, *, on, timeout):
        set_power(1, on=on)
        for backend in self.backends:
            backend._access.get().patience.timeout = timeout


class OnNfs:
    @pytest.fixture
    def back_door(self):
        return NfsBackDoor(DISK / secrets.token_hex(4))

    @pytest.fixture(params=VERSIONS, ids="nfs{}".format)
    def views(self, request, back_door):
        return [mount_point(request.param, client) / back_door.folder.name for client in CLIENTS]


class TestLaws(OnNfs, FolderLaws):
    powers = FolderLaws.powers | {Power.SILENCE}
    late_notice = 2.1  # this server rounds both time stamps to whole seconds


class TestCaches(OnNfs):
    @pytest.fixture
    def clients(self, views):
        """The folder does not exist yet, and each client remembers that."""
        backends = [FolderBackend(str(view / "new"), "run", 20) for view in views]
        assert not any(backend.get_state() for backend in backends)
        yield backends
        for backend in backends:
            backend.close()

    def test_a_read_right_after_a_write_is_never_stale(self, clients):
        """Renames follow each other within one tick of the server's clock."""
        version = 0
        for turn in range(150):
            version = clients[turn % 3].write_value("key", b"same", 60, version)
            assert clients[(turn + 1) % 3].read_value("key") == (b"same", version)

    def test_of_racing_writes_none_is_lost_and_none_wins_twice(self, clients):
        def add(client):
            won = unsure = 0
            for _ in range(25):
                value, version = client.read_value("key")
                unsure += 1
                with suppress(RendezvousConnectionError):
                    won += client.write_value("key", (value or b"") + b".", 60, version) is not None
                    unsure -= 1
            return won, unsure

        won, unsure = map(sum, zip(*together([partial(add, client) for client in clients]), strict=True))
        assert len(clients[0].read_value("key")[0]) == won >= 25
        assert unsure < 3

    def test_a_run_that_was_deleted_and_begun_again_is_seen(self, clients):
        for turn in range(15):
            writer, reader, deleter = (clients[(turn + n) % 3] for n in range(3))
            assert writer.set_state(b"%d" % turn)[2]
            assert reader.get_state()[0] == b"%d" % turn
            deleter.forget()
            assert reader.get_state() is None

    def test_all_clients_go_on_after_their_folder_was_deleted(self, clients):
        for turn in range(6):
            writer, reader, deleter = (clients[(turn + n) % 3] for n in range(3))
            assert writer.set_state(b"%d" % turn)[2]
            assert reader.get_state()[0] == deleter.get_state()[0] == b"%d" % turn
            shutil.rmtree(deleter.folder)
            assert writer.get_state() is None

    def test_a_reader_that_loses_power_stalls_no_write(self, clients):
        """The server waits 90 s for a delegation, and a call may take 20."""
        reader, writer, other = clients
        token = None

        def is_delegated():
            nonlocal token
            token = writer.set_state(b"first", token)[1]
            writer._access.get().await_cleaning(60)
            assert reader.get_state()
            (value,) = DISK.glob(f"{Path(reader.folder).parent.name}/**/value")
            states = "".join(
                (client / "states").read_text()
                for client in Path("/proc/fs/nfsd/clients").iterdir()
                if "client1" in (client / "info").read_text()
            )
            return reader.mount.kind == "nfs" or re.search(rf'deleg.*:{value.stat().st_ino}"', states)

        eventually("the reader has a delegation", is_delegated, within=20)
        set_power(1, on=False)
        try:
            for seq in range(5):
                token = writer.set_state(b"%d" % seq, token)[1]
                assert writer.announce("node", seq, b"", 60).leads
                assert other.get_state() == (b"%d" % seq, token)
        finally:
            set_power(1, on=True)


@pytest.mark.parametrize(("option", "cause"), [("ro", "mounted read-only"), ("size=4k", "the disk is full")])
def test_a_disk_that_takes_no_write_is_named(tmp_path, option, cause):
    subprocess.run(["mount", "-t", "tmpfs", "-o", option, "none", tmp_path], check=True)
    with pytest.raises(RendezvousConnectionError, match=cause) as raised:
        FolderBackend(str(tmp_path), "run", 20).set_state(bytes(10_000))
    assert raised.value.permanent
    assert not [*tmp_path.rglob("value")]
