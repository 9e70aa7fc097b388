"""Each option arrives where the engine decides by it. A new option needs a row in ``ROWS``.

A row gives the option a value that no other option has, and names a place in :class:`Node`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from rdzv_testing.memory import MemoryRegister, MemoryStore

import rdzv_engine
from rdzv_core import DynamicRendezvousHandler, RendezvousParameters, create_handler
from rdzv_core.errors import RendezvousError
from rdzv_core.options import OptionError
from rdzv_engine.machine.state.rules import HUNG_ROUNDS
from tests.wiring import OPTIONS, Row, options_read_by, require_rows, shell

ROWS = [
    Row("join_timeout=701", lambda node: node.timeout_of("next_rendezvous"), 701),
    Row("join_timeout=701", "policy.leave_timeout", 701 / 2),
    Row("last_call_timeout=31", "policy.last_call_seconds", 31),
    Row("last_call_timeout=31", "handler.settings.timeout.last_call", timedelta(seconds=31)),
    Row("last_call_timeout=31", lambda node: node.timeout_of("next_rendezvous"), 10 + 31, given="timeout=10"),
    Row("close_timeout=32", lambda node: node.timeout_of("set_closed"), 32),
    Row("close_timeout=32", lambda node: node.timeout_of_shutdown(), 32),
    Row("close_timeout=32", "handler.settings.timeout.close", timedelta(seconds=32)),
    Row("heartbeat_timeout=33", lambda node: node.timeout_of("is_closed"), 33),
    Row("keep_alive_interval=7", "settings.rules.keep_alive_interval", 7),
    Row("keep_alive_interval=7", "settings.rules.ttl", 7 * 3),
    Row("keep_alive_interval=7", "settings.scale_up_delay", 7 * 3),
    Row("keep_alive_interval=7", "handler._checks._ttl", 7 * 3),
    Row("keep_alive_interval=7", "handler.settings.keep_alive_interval", timedelta(seconds=7)),
    Row("keep_alive_interval=7", "runner.backend._poll_interval", 6, given="store_poll_interval=6"),
    Row("keep_alive_max_attempt=11", "settings.rules.ttl", 5 * 11),
    Row("keep_alive_max_attempt=11", "handler.settings.keep_alive_max_attempt", 11),
    Row("regroup_timeout=34", "policy.regroup_seconds", 34),
    Row("regroup_timeout=0", "policy.regroup_seconds", 0),
    Row("scale_up_delay=35", "settings.scale_up_delay", 35),
    Row("bootstrap_timeout=96", "settings.bootstrap_timeout", 96),
    Row("bootstrap_timeout=96", "runner.stores._timeout", timedelta(seconds=96)),
    Row("bootstrap_timeout=96", "settings.poll_delay", 24.5, given="store_poll_interval=25 keep_alive_interval=25"),
    Row("bootstrap_ports=4000-4009", "runner.stores._ports", range(4000, 4010)),
    Row("bootstrap_ports=4000-4009", "runner._peers._ports", range(4009, 3999, -1)),
    Row("bootstrap_ports=4000-4002", "runner._peers._ports", range(4002, 3999, -1)),
    Row("bootstrap_ports=4000-4001", "runner._peers", None),
    Row("leave_timeout=37", "policy.leave_timeout", 37),
    Row("connect_timeout=38", "settings.connect_timeout", 38),
    Row("store_outage_timeout=39", "settings.store_outage_timeout", 39),
    Row("store_poll_interval=1.75", "runner.backend._poll_interval", 1.75),
    Row("store_poll_interval=1.75", "settings.poll_delay", 1.75 - 0.5),
    Row("closed_ttl=41", "settings.closed_ttl", 41),
    Row("history_ttl=2h", "runner.history._ttl", 7200),
    Row("history_ttl=0", "runner.history", None),
    Row("restart_on_node_loss=never", "policy.restart_on_node_loss", "never"),
    Row("placement=stable", "policy.placement", "stable"),
    Row("rank_hint=6", "record.rank_hint", 6),
    Row("domain=rack-9", "record.domain", "rack-9"),
    Row("SLURM_TOPOLOGY_ADDR=switch-3.node-1", "record.domain", "switch-3"),
    Row("segment=4", "policy.segment_size", 4, given="placement=domain"),
    Row("hang_timeout=42", "policy.max_hung_rounds", HUNG_ROUNDS),
    Row("stall_timeout=43", "policy.max_hung_rounds", HUNG_ROUNDS),
    Row("drain_bad_nodes=true", "policy.max_node_failures", 3),
    Row("drain_bad_nodes=true", "policy.max_rounds_without_progress", 5),
    Row("drain_bad_nodes=false", "policy.drains_broken_gpus", False),
    Row("max_node_failures=0", "policy.drains_broken_gpus", False),
    Row("max_node_failures=3", "policy.drains_broken_gpus", False, given="drain_bad_nodes=true"),
    Row("max_node_failures=9", "policy.max_node_failures", 9),
    Row("max_node_failures=9", "policy.max_hung_rounds", 9, given="hang_timeout=42"),
    Row("max_rounds_without_progress=12", "policy.max_rounds_without_progress", 12),
    Row("max_rounds_without_progress=12", "policy.outlasts_outages", False),
    Row("max_rounds_without_progress=12", "policy.max_hung_rounds", 0, given="hang_timeout=42"),
    Row("failure_window=44", "policy.failure_window", 44),
    Row("drain_stragglers=true", "policy.drain_stragglers", True),
    Row("fail_when_drained=true", "settings.fail_when_drained", True),
    Row("lock_files=false", "runner._lock_files", None),
    Row("peer_connections=false", "runner._peers", None),
    Row("run_key=typed-key", "signing_key", b"typed-key"),
    Row("run_key=typed-key", "runner.stores._tls._key", "typed-key"),
    Row("run_key=typed-key", "settings.has_run_key", True),
    Row("run_key_file=key.txt", "settings.has_run_key", True),
    Row("run_key_file=key.txt", "signing_key", b"key-in-file"),
    Row("run_key_file=key.txt", "runner.stores._tls._key", "key-in-file"),
    Row("store_tls=required", "runner.stores._tls.is_required", True),
    Row("store_tls=off", "record.can_use_tls", False, given="run_key=typed-key"),
]


class Node:
    """The parts of a node that has not started."""

    def __init__(self, handler: DynamicRendezvousHandler) -> None:
        self.handler = handler
        self.runner = handler._runner
        self.settings = self.runner.session._settings
        self.policy = self.settings.policy
        self.record = self.runner.session.presence.identity
        self.signing_key = getattr(handler.backend, "_key", None)

    def timeout_of(self, method: str) -> float:
        """The timeout in the message that this method of the handler sends to the session."""
        with mock.patch.object(self.handler, "_ask", side_effect=RendezvousError("")) as ask, suppress(RendezvousError):
            getattr(self.handler, method)()
        make_message = ask.call_args.args[0]
        return make_message(None).timeout

    def timeout_of_shutdown(self) -> float:
        with mock.patch.object(self.handler, "leave") as leave:
            self.handler.shutdown()
        return leave.call_args.args[1]


def create(line: str, look: Callable[[Node], Any]) -> Any:
    """Create a handler as a backend's plugin does. Return what ``look`` finds, or the refusal."""
    with shell(line) as words:
        params = RendezvousParameters("memory", "", "job", 2, 8, "127.0.0.1", **dict(w.split("=", 1) for w in words))
        try:
            return look(Node(create_handler(None, MemoryRegister(MemoryStore(), "job"), params)))
        except OptionError as error:
            return error


@pytest.mark.parametrize("row", ROWS, ids=str)
def test_option_reaches_the_code_that_uses_it(row: Row, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("rdzv_core.kit.store_tls.torch_has_tls", lambda: True)
    monkeypatch.chdir(tmp_path)
    Path("key.txt").write_text("key-in-file\n")
    row.check(create)


def test_wiring_table_covers_every_option():
    of_launcher = {name for name, option in OPTIONS.items() if option.needs_launcher}
    of_launcher |= {"allow_default_run_id", "record_exceptions", "supervise"}  # these ask for no protection
    names = (OPTIONS.keys() - of_launcher) | options_read_by(rdzv_engine)
    require_rows(names, (row.name for row in ROWS), "ROWS", __file__)


@pytest.mark.parametrize(("seconds", "warns"), [(0.0, False), (0.3, True)])
def test_from_backend_accepts_torchs_backoff_and_says_that_it_is_ignored(seconds, warns, caplog):
    backend = MemoryRegister(MemoryStore(), "job")
    DynamicRendezvousHandler.from_backend("job", None, backend, 1, 1, "127.0.0.1", None, 5, 3, seconds)
    DynamicRendezvousHandler.from_backend("job", None, backend, 1, 1, "127.0.0.1", cas_backoff_max_seconds=seconds)
    assert caplog.text.count("ignores the option 'cas_backoff_max_seconds'") == (2 if warns else 0)
