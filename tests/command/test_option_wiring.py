"""Each flag and argument of ``rdzv`` arrives where the command acts on it. A new one needs a row in ``ROWS``.

A row names a place in :class:`Result`, and its ``given`` begins with the command.
"""

from __future__ import annotations

import inspect
import io
import json
import re
import sys
import time
from argparse import _SubParsersAction
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from rdzv_testing.memory import MemoryBackend, MemoryStore

import rdzv_command
from rdzv_command.doctor import command as doctor
from rdzv_command.doctor import diagnosis, torchrun
from rdzv_command.parser import OWN, make_parser
from rdzv_core import RendezvousParameters, create_handler
from rdzv_core.backend import Finding
from rdzv_core.command import main
from rdzv_core.events import RunClosed
from rdzv_core.options import environment_name
from rdzv_core.registry import rendezvous_handler_registry as registry
from rdzv_core.runs import look
from rdzv_engine.for_command import drain
from rdzv_engine.machine.state.register import Register
from rdzv_engine.wire import decode_register
from tests.engine.runtime.handlers import RUN, HandlerCluster
from tests.wiring import Row, options_read_by, require_rows, shell

POSITIONALS = {"RUN": RUN, "NODE": "host-0", "SERVER": "second"}
"""A row names such an argument as the help does, and this value is typed."""

ON_A_RUN = ["show", "watch", "history", "restart --yes", "close --yes", "free --yes"]
ON_A_STORE = [*(f"{line} RUN" for line in ON_A_RUN), "drain --yes RUN NODE", "list", "doctor --peer"]
PORTS = range(4000, 4010)


def opened(field: str) -> Callable[[Result], set[Any]]:
    """This parameter of all handlers that the command has created."""
    return lambda result: {getattr(params, field) for params in result.opened}


def prints(text: str) -> Callable[[Result], bool]:
    return lambda result: text in result.output


def passed(function: str, parameter: str) -> Callable[[Result], Any]:
    """What a check of the doctor, or the class of a server, has got for this parameter."""
    return lambda result: result.calls.get(function, {}).get(parameter)


ROWS = [
    *(Row("--endpoint=memory://b", opened("endpoint"), {"memory://b"}, given=line) for line in ON_A_STORE),
    *(Row("--backend=other", opened("backend"), {"other"}, given=line) for line in ON_A_STORE),
    *(Row("RUN", opened("run_id"), {RUN}, given=line) for line in ON_A_RUN),
    *(Row("RUN", prints(RUN), True, given=line) for line in ("show", "show --json", "watch")),
    *(Row("--json", "is_json", True, given=line) for line in ("list", "show RUN", "history RUN", "doctor")),
    Row("RDZV_ENDPOINT=memory://c", opened("endpoint"), {"memory://c"}, given="list"),
    Row("RDZV_OVERRIDE=memory://d", opened("endpoint"), {"memory://d"}, given="list RDZV_ENDPOINT="),
    Row("--all", prints("ended-job"), True, given="list"),
    Row("-a", prints("ended-job"), True, given="list"),
    Row("--yes", "register.is_restart_ordered", True, given="restart RUN"),
    Row("--yes", lambda result: result.register.closed is not None, True, given="close RUN"),
    Row("--yes", lambda result: "ended-job" in result.backend.remembered_runs(), False, given="free ended-job"),
    Row("--yes", "drained", {"host-0", "host-9"}, given="drain RUN NODE"),
    Row("RUN NODE", "drained", {"host-0", "host-9"}, given="drain --yes"),
    Row("--reason=loud", lambda result: "(loud)" in result.register.reason, True, given="drain --yes RUN NODE"),
    Row("--notice=2m", "notice", 120, given="restart --yes RUN"),
    Row("--notice=2m", prints("to save"), True, given="restart --yes RUN"),
    Row("--notice=2m", "notice", 120, given="drain --yes RUN NODE"),
    Row("--notice=2m", prints("to save"), True, given="drain --yes RUN NODE"),
    Row("--undo", "drained", set(), given="drain RUN host-9"),
    Row("--nodes=17", opened("max_nodes"), {17}, given="doctor"),
    Row("--nodes=17", passed("check_address", "nodes"), 17, given="doctor"),
    Row("--nodes=17", passed("check_server", "nodes"), 17, given="doctor"),
    Row("--nodes=17", passed("check_capacity", "nodes"), 17, given="doctor"),
    Row("--nodes=17", passed("address_of", "nodes"), 17, given="doctor --peer"),
    Row("--nproc-per-node=5", passed("check_capacity", "workers"), 5, given="doctor"),
    Row("--local-addr=host-b", passed("check_address", "local_addr"), "host-b", given="doctor"),
    Row("--local-addr=host-b", passed("address_of", "local_addr"), "host-b", given="doctor --peer"),
    Row("--bootstrap-ports=4000-4009", passed("check_capacity", "ports"), PORTS, given="doctor"),
    Row("--bootstrap-ports=4000-4009", passed("check_paths", "ports"), PORTS, given="doctor --peer"),
    Row("RDZV_BOOTSTRAP_PORTS=4000-4009", passed("check_capacity", "ports"), PORTS, given="doctor"),
    Row("--backend=other", passed("check_torchrun", "backend"), "other", given="doctor"),
    Row("--peer", lambda result: "check_paths" in result.calls, True, given="doctor"),
    Row("--peer", prints("were not tested"), False, given="doctor"),
    Row("--peer=pair", lambda result: result.opened[-1].run_id, "doctor-peer-pair", given="doctor"),
    Row("--wait=41", passed("_await_store", "seconds"), 41, given="doctor --peer"),
    Row("--wait=41", passed("check_paths", "timeout"), 41, given="doctor --peer"),
    Row("RDZV_RUN_KEY=typed-key", passed("check_run_key", "has_key"), True, given="doctor"),
    Row("RDZV_RUN_KEY_FILE=key.txt", passed("check_run_key", "has_key"), True, given="doctor"),
    Row("SERVER", passed("server", "name"), "second", given="serve"),
    Row("--host=host-c", passed("server", "host"), "host-c", given="serve SERVER"),
    Row("--port=4321", passed("server", "port"), 4321, given="serve SERVER"),
]


@dataclass
class Result:
    """What one command has done."""

    backend: MemoryBackend
    opened: list[RendezvousParameters]
    calls: dict[str, dict[str, Any]]
    output: str

    @property
    def is_json(self) -> bool:
        return self.output.startswith(("[", "{")) and bool(json.loads(self.output))

    @property
    def register(self) -> Register:
        return decode_register(self.backend.get_state()[0])

    @property
    def drained(self) -> set[str]:
        return set(self.register.drained)

    @property
    def notice(self) -> float | None:
        return self.register.notice and self.register.notice.seconds


class Backend(MemoryBackend):
    def runs(self) -> tuple[str, ...]:
        """As on a real server, a run that has only a history is not listed."""
        return self._store.runs()


class OtherBackend(Backend):
    name = "other"


@pytest.fixture(scope="module")
def new_store() -> Callable[[], MemoryStore]:
    """Makes a store whose clock stands still. ``RUN`` runs on host-0 and has drained host-9; another run has ended."""
    cluster = HandlerCluster()
    try:
        cluster.meet(cluster.node(1, 1))
        backend = MemoryBackend(cluster.store, RUN)
        cluster.until("the job runs", lambda: look(backend).state == "running" and backend.history())
        now, snapshot = time.monotonic(), cluster.store.snapshot()
    finally:
        cluster.end()

    def new_store() -> MemoryStore:
        store = MemoryStore(now=lambda: now)
        store.restore(snapshot)
        drain(MemoryBackend(store, RUN), RUN, "host-9", "it is broken", None)
        end = RunClosed(run_id="ended-job", node_id="a", backend="memory", by="a", outcome="success", reason="done")
        MemoryBackend(store, "ended-job").remember(json.dumps(end.to_dict()).encode(), 60.0)
        return store

    return new_store


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> dict[str, dict[str, Any]]:
    """Replaces the servers and the doctor's checks. Each only notes its arguments here."""
    calls = {}

    def replace(module: Any, name: str) -> None:
        signature = inspect.signature(getattr(module, name))

        def note(*args: Any, **kwargs: Any) -> list[Finding]:
            calls[name] = signature.bind(*args, **kwargs).arguments
            return [Finding(level="ok", check=name, text="It works.")]

        monkeypatch.setattr(module, name, note)

    for module in (doctor, diagnosis, torchrun):
        for name in dir(module):
            if name.startswith("check_") or name in ("address_of", "_await_store"):
                replace(module, name)

    def server(**arguments: Any) -> None:
        calls["server"] = arguments
        raise KeyboardInterrupt

    servers = SimpleNamespace(names=lambda _: ["first", "second"], load=lambda _, name: partial(server, name=name))
    monkeypatch.setattr("rdzv_command.serve.Discovery", lambda: servers)
    return calls


@pytest.fixture
def rdzv(new_store, calls, monkeypatch: pytest.MonkeyPatch, capfd, tmp_path) -> Callable[..., Any]:
    """Runs a command line on a new store, without a terminal. Returns what ``find`` finds in its result."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "key.txt").write_text("key-in-file\n")
    monkeypatch.setattr("sys.stdin", io.StringIO())
    monkeypatch.setattr(registry, "_hooks", None)
    ctrl_c = mock.Mock(**{"poll.return_value.poll.side_effect": KeyboardInterrupt})
    monkeypatch.setattr("rdzv_command.read_commands.select", ctrl_c)  # ends `rdzv watch` after one screen

    def rdzv(line: str, find: Callable[[Result], Any]) -> Any:
        store, opened = new_store(), []

        def create(kind: type[Backend], params: RendezvousParameters) -> Any:
            opened.append(params)
            params.local_addr = "127.0.0.1"  # or the node would ask DNS
            return create_handler(None, kind(store, params.run_id), params)

        creators = {"memory": partial(create, Backend), "other": partial(create, OtherBackend)}
        monkeypatch.setattr(registry, "_creators", creators)
        calls.clear()
        with shell(f"RDZV_ENDPOINT=memory://a {line}") as words, suppress(SystemExit):
            main([POSITIONALS.get(word, word) for word in words])
        output, errors = capfd.readouterr()
        sys.stderr.write(errors)  # for the report of a failure
        return find(Result(MemoryBackend(store, RUN), opened, calls, output))

    return rdzv


@pytest.mark.parametrize("row", ROWS, ids=str)
def test_flag_reaches_the_code_that_uses_it(row: Row, rdzv):
    row.check(rdzv)


@pytest.mark.parametrize("command", OWN)
def test_wiring_table_covers_every_flag_and_argument(command: str, rdzv):
    (commands,) = (action for action in make_parser(command)._actions if isinstance(action, _SubParsersAction))
    actions = commands.choices[command]._actions
    names = {name for action in actions for name in action.option_strings or [action.metavar or action.dest]}
    if command == "serve":  # a second parser reads the rest of the line
        names |= set(rdzv("serve SERVER --help", lambda result: re.findall(r"--[a-z-]+", result.output)))
    present = [name for row in ROWS if row.given.split()[0] == command for name in row.name.split()]
    require_rows(names - {"-h", "--help", "..."}, present, "ROWS", __file__)


def test_wiring_table_covers_every_option_that_a_command_reads():
    require_rows(map(environment_name, options_read_by(rdzv_command)), (row.name for row in ROWS), "ROWS", __file__)
