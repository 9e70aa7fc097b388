"""Puts the parts of one node together, as its options say."""

from __future__ import annotations

import itertools
import logging
import os
import re
import sys
from random import Random, SystemRandom
from typing import Any

from rdzv_core.backend import CoordinationBackend, RendezvousBackend
from rdzv_core.endpoint import Endpoint
from rdzv_core.errors import RendezvousError
from rdzv_core.events import fan_out
from rdzv_core.kit.register_coordination import RegisterCoordination
from rdzv_core.kit.register_coordination.backoff import POLL_INTERVAL
from rdzv_core.kit.store_tls import StoreTLS, run_key
from rdzv_core.options import OptionError, OptionValues, ttl_of
from rdzv_engine.machine.record import Record
from rdzv_engine.machine.rules import HUNG_ROUNDS, Policy, Rules
from rdzv_engine.node.session import Session
from rdzv_engine.node.settings import SessionSettings
from rdzv_engine.runtime import slurm
from rdzv_engine.runtime.bootstrap import TCPBootstrap, ports_of_stores
from rdzv_engine.runtime.clock import Clock
from rdzv_engine.runtime.history import History
from rdzv_engine.runtime.leftovers import Leftovers
from rdzv_engine.runtime.lockfiles import LockFiles
from rdzv_engine.runtime.peers import Peers
from rdzv_engine.runtime.runner import Runner
from rdzv_engine.runtime.signed import SignedBackend

_local_ids = itertools.count()


def build_runner(
    values: OptionValues,
    backend: RendezvousBackend,
    run_id: str,
    min_nodes: int,
    max_nodes: int,
    local_addr: str,
    *,
    store: Any,
    endpoint: Endpoint | None,
    stores: TCPBootstrap | None,
    node_id: str | None,
) -> Runner:
    """Build a node that has not started yet. The arguments are those of ``DynamicRendezvousHandler.with_options``."""
    if any(map(_is_patched_by_gevent, ("queue", "socket"))) and not _is_patched_by_gevent("threading"):
        raise RendezvousError(
            "gevent has patched queue or socket, but not threading. The threads of the rendezvous would hang. Call "
            "patch_all() with thread=True, or make the rendezvous in a process without gevent."
        )
    clock, key = Clock(), run_key(values)
    tls = StoreTLS(key, values["store_tls"])
    node_id = _choose_node_id(node_id, backend.name)
    level2 = _on_level_2(backend, run_id, values)
    if key:
        level2 = SignedBackend(level2, run_id, key)
    history_ttl = values["history_ttl"]
    history = History(level2, history_ttl, lambda: session.presence.identity.origin) if history_ttl else None
    session: Session = Session(
        Record(
            node_id=node_id,
            seq=0,
            addr=local_addr,
            pid=os.getpid(),
            local_id=next(_local_ids),
            rank_hint=values["rank_hint"],
            domain=values["domain"] or slurm.read_switch(os.environ),
            min_nodes=min_nodes,
            max_nodes=max_nodes,
            tls=stores is None and tls.is_offered,
        ),
        _session_settings(run_id, backend.name, min_nodes, max_nodes, values),
        clock=clock,
        chance=Random(SystemRandom().getrandbits(128)),  # its own: a fork would share the global one
        emit=fan_out(history) if history else fan_out(),
    )
    session.reporter.also_tell(Leftovers(level2, lambda: session.presence.identity, session.reporter.tell))

    peers = None
    if stores is None:
        ports = values["bootstrap_ports"]
        enough = ports is None or len(ports) > ports_of_stores()  # a round must not lack one
        if values["peer_connections"] and max_nodes > 1 and enough and _may_run_a_loop():
            peers = Peers(node_id, ports and ports[::-1])  # far from MASTER_PORT
        stores = TCPBootstrap(
            run_id=run_id,
            local_addr=local_addr,
            endpoint=endpoint,
            shared=max_nodes > 1,
            timeout=values["bootstrap_timeout"],
            store=store,
            ports=ports,
            tls=tls,
        )
    lock_files = None
    if values["lock_files"]:
        lock_files = LockFiles(f"{backend.name} {endpoint} {run_id}", node_id)
    return Runner(session, level2, stores, clock, lock_files, peers, history)


def _on_level_2(backend: RendezvousBackend, run_id: str, values: OptionValues) -> CoordinationBackend:
    """Return the backend; one of level 1 in a wrapper that polls it."""
    seconds, is_set = values["store_poll_interval"], values.sources["store_poll_interval"] != "default"
    if isinstance(backend, CoordinationBackend):
        if is_set:
            text = f"the backend '{backend.name}' has its own way to wait for changes. It is only for level-1 backends."
            raise OptionError([f"Option 'store_poll_interval' cannot work: {text}"])
        return backend
    limits = (
        (ttl_of(values), "the TTL", "keep_alive_interval"),  # a record of a node that has left lasts for one TTL
        (values["bootstrap_timeout"], "bootstrap_timeout", "bootstrap_timeout"),  # rank 0 polls, then the others
    )
    for limit, what, remedy in limits:
        if is_set and 3 * seconds > max(limit, 3 * POLL_INTERVAL) + 1e-9:
            text = f"{seconds:g} s is more than a third of {what} ({limit:g} s), so nodes could miss a change"
            raise OptionError([f"Option 'store_poll_interval': {text}. Lower it, or raise {remedy}."])
    return RegisterCoordination(backend, run_id=run_id, poll_interval=seconds)


def _is_patched_by_gevent(module: str) -> bool:
    return bool((monkey := sys.modules.get("gevent.monkey")) and monkey.is_module_patched(module))


def _may_run_a_loop() -> bool:
    """With gevent, all threads are one for asyncio, and that has room for one event loop only."""
    if is_patched := _is_patched_by_gevent("threading"):
        logging.getLogger("rdzv_core.dynamic").warning(
            "gevent has patched threading, so this node has no connections to the other launchers. A lost node is "
            "noticed only after its TTL. Set peer_connections=false to hide this warning."
        )
    return not is_patched


def _choose_node_id(given: str | None, backend: str) -> str:
    """The id becomes part of a file name, and peers send it as a line of ASCII."""
    if given is None:
        return f"{SystemRandom().getrandbits(48):012x}"
    if not re.fullmatch(r"[A-Za-z0-9._-]{1,64}", given):
        raise ValueError(
            f"The backend '{backend}' chose the node id {given!r}; expected 1 to 64 ASCII letters, digits, "
            "'.', '_' or '-'. Pass such a node_id, or None for a random one."
        )
    return given


def _session_settings(
    run_id: str, backend: str, min_nodes: int, max_nodes: int, values: OptionValues
) -> SessionSettings:
    has_default_limit = values.sources["max_rounds_without_progress"] == "default"
    limits_hangs = has_default_limit and (values["hang_timeout"] or values["stall_timeout"])
    return SessionSettings(
        run_id=run_id,
        backend=backend,
        rules=Rules(
            min_nodes=min_nodes, max_nodes=max_nodes, interval=values["keep_alive_interval"], ttl=ttl_of(values)
        ),
        policy=Policy(
            last_call=values["last_call_timeout"],
            regroup=None if values.sources["regroup_timeout"] == "default" else values["regroup_timeout"],
            leave_timeout=values["leave_timeout"],
            restart_on_node_loss=values["restart_on_node_loss"],
            placement=values["placement"],
            segment=_segment(values, min_nodes, max_nodes),
            max_node_failures=values["max_node_failures"],
            failure_window=values["failure_window"],
            max_futile_rounds=values["max_rounds_without_progress"],
            outlasts_outages=has_default_limit,
            max_hung_rounds=max(HUNG_ROUNDS, values["max_node_failures"]) if limits_hangs else 0,
            drain_stragglers=values["drain_stragglers"],
        ),
        bootstrap_timeout=values["bootstrap_timeout"],
        scale_up_delay=values["scale_up_delay"],
        connect_timeout=values["connect_timeout"],
        store_outage_timeout=values["store_outage_timeout"],
        closed_ttl=values["closed_ttl"],
        fail_when_drained=values["fail_when_drained"],
        poll_delay=max(0.0, values["store_poll_interval"] - POLL_INTERVAL),
        has_run_key=bool(values["run_key"] or values["run_key_file"]),
    )


def _segment(values: OptionValues, min_nodes: int, max_nodes: int) -> int:
    segment: int = values["segment"] or 0
    if segment and values["placement"] != "domain":
        raise OptionError([f"Option 'segment' needs placement=domain; placement is {values['placement']}."])
    if segment and max_nodes // segment * segment < min_nodes:
        raise OptionError([f"Option 'segment': no multiple of {segment} is within --nnodes={min_nodes}:{max_nodes}."])
    return segment
