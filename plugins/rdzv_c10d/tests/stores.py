"""Stores for the tests, and access to them without a backend."""

from __future__ import annotations

import socket
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from msgspec.structs import replace
from rdzv_c10d.commands import peek
from rdzv_c10d.keys import RunKeys
from rdzv_c10d.values import RunState, random_word

from rdzv_core.kit.servers import free_port

TIMEOUT = timedelta(seconds=60)


def open_server(*, use_libuv: bool = True) -> Any:
    """A TCPStore that this process hosts on loopback."""
    while True:
        try:
            listener = socket.create_server(("127.0.0.1", free_port()), backlog=1024)
            break
        except OSError:  # another process has taken the port
            continue
    port = listener.getsockname()[1]
    return dist.TCPStore(
        "127.0.0.1",
        port,
        is_master=True,
        wait_for_workers=False,
        timeout=TIMEOUT,
        use_libuv=use_libuv,
        master_listen_fd=listener.detach(),
    )


def open_client(port: int) -> Any:
    """A client of a TCPStore on loopback."""
    return dist.TCPStore("127.0.0.1", port, is_master=False, wait_for_workers=False, timeout=TIMEOUT)


def put(store: Any, key: str, value: bytes) -> None:
    """Set a key. ``set()`` does not wait for the server, so others might still read the old value."""
    store.set(key, value)
    store.check([key])


class StateBackDoor:
    """Reads and writes the state of a run in a TCPStore."""

    def __init__(self, store: Any) -> None:
        self.store = store
        self.saved: dict[str, bytes] = {}

    def read_state(self, run_id: str) -> RunState:
        key = RunKeys(run_id).state
        stored = peek(self.store, key)
        return RunState(write_id="") if stored is None else RunState.decode(stored, key)

    def read_register(self, run_id: str) -> bytes | None:
        run = self.read_state(run_id)
        return None if run.token is None else run.register

    def write_register(self, run_id: str, state: bytes) -> None:
        run = replace(self.read_state(run_id).with_register(state, random_word()), write_id=random_word())
        self.store.set(RunKeys(run_id).state, run.encode())
        put(self.store, RunKeys(run_id).change(run.changes), b"!")

    def _keys(self) -> list[str]:
        return [key.removeprefix("/") for key in self.store.list_keys() if "init/" not in key]

    def wipe(self, run_id: str) -> None:
        for key in self._keys():
            if key.startswith(f"{RunKeys(run_id).prefix}/"):
                self.store.delete_key(key)

    def snapshot(self) -> None:
        keys = self._keys()
        self.saved = dict(zip(keys, self.store.multi_get(keys), strict=True)) if keys else {}

    def roll_back(self) -> None:
        for key in self._keys():
            self.store.delete_key(key)
        for key, value in self.saved.items():
            self.store.set(key, value)
        self.store.check(list(self.saved))  # the answer means that all of this is done
