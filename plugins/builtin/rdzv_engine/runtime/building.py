"""Puts the parts of one node together, as its options say.

The *session* is the node's state machine, and the *runner* drives it with threads. A *record* is the value that a node
writes about itself. It expires unless the node sends keep-alives. A backend of *level 1* can only read and write one
value. One of *level 2* also keeps records, and wakes nodes that wait.
"""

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
    _check_gevent()
    clock = Clock()
    key = run_key(values)
    tls = StoreTLS(key, values["store_tls"])
    node_id = _choose_node_id(node_id, backend.name)

    level2 = _as_level_2(backend, run_id, values)
    if key:
        level2 = SignedBackend(level2, run_id, key)

    history = None
    if values["history_ttl"]:
        history = History(level2, values["history_ttl"], lambda: session.presence.identity.origin)

    record = Record(
        node_id=node_id,
        seq=0,
        addr=local_addr,
        pid=os.getpid(),
        local_id=next(_local_ids),
        rank_hint=values["rank_hint"],
        domain=values["domain"] or slurm.read_switch(os.environ),
        min_nodes=min_nodes,
        max_nodes=max_nodes,
        tls=stores is None and tls.is_offered,  # a caller's own stores need not know of TLS
    )
    session: Session = Session(
        record,
        _session_settings(run_id, backend.name, min_nodes, max_nodes, values),
        clock=clock,
        chance=Random(SystemRandom().getrandbits(128)),  # its own: a fork would share the global one
        emit=fan_out(history) if history else fan_out(),
    )
    session.reporter.add_listener(Leftovers(level2, lambda: session.presence.identity, session.reporter.emit))

    peers = None
    if stores is None:
        peers = _build_peers(node_id, max_nodes, values)
        stores = TCPBootstrap(
            run_id=run_id,
            local_addr=local_addr,
            endpoint=endpoint,
            shared=max_nodes > 1,
            timeout=values["bootstrap_timeout"],
            store=store,
            ports=values["bootstrap_ports"],
            tls=tls,
        )

    lock_files = None
    if values["lock_files"]:
        lock_files = LockFiles(f"{backend.name} {endpoint} {run_id}", node_id)
    return Runner(session, level2, stores, clock, lock_files, peers, history)


def _build_peers(node_id: str, max_nodes: int, values: OptionValues) -> Peers | None:
    """Return the connections to other launchers. None if this node has none: the TTL then shows who is lost."""
    if not values["peer_connections"] or max_nodes <= 1:
        return None

    # The connections need a port too. A round must not lack one for its store because of them.
    ports = values["bootstrap_ports"]
    if ports is not None and len(ports) <= ports_of_stores():
        return None

    # With gevent, all threads are one for asyncio, and that has room for one event loop only.
    if _is_patched_by_gevent("threading"):
        logging.getLogger("rdzv_core.dynamic").warning(
            "gevent has patched threading, so this node has no connections to the other launchers. A lost node is "
            "noticed only after its TTL. Set peer_connections=false to hide this warning."
        )
        return None

    # Begin with the last port, far from MASTER_PORT: some programs use the ports after that.
    return Peers(node_id, None if ports is None else ports[::-1])


def _as_level_2(backend: RendezvousBackend, run_id: str, values: OptionValues) -> CoordinationBackend:
    """Return the backend; one of level 1 in a wrapper that polls it."""
    poll_interval = values["store_poll_interval"]
    is_interval_set = not _is_default(values, "store_poll_interval")

    if isinstance(backend, CoordinationBackend):
        if is_interval_set:
            text = f"the backend '{backend.name}' has its own way to wait for changes. It is only for level-1 backends."
            raise OptionError([f"Option 'store_poll_interval' cannot work: {text}"])
        return backend

    if is_interval_set:
        # The record of a node that has left lasts for one TTL.
        _check_poll_interval(poll_interval, ttl_of(values), limit_name="the TTL", option="keep_alive_interval")
        # Within this timeout rank 0 must see the round, and then the others must see its store.
        _check_poll_interval(
            poll_interval, values["bootstrap_timeout"], limit_name="bootstrap_timeout", option="bootstrap_timeout"
        )
    return RegisterCoordination(backend, run_id=run_id, poll_interval=poll_interval)


def _check_poll_interval(seconds: float, limit: float, *, limit_name: str, option: str) -> None:
    """Raise unless three polls fit into ``limit``, which ``option`` sets. The default interval is always allowed."""
    allowed = max(limit, 3 * POLL_INTERVAL) + 1e-9  # exactly a third must not fail by rounding
    if 3 * seconds > allowed:
        text = f"{seconds:g} s is more than a third of {limit_name} ({limit:g} s), so nodes could miss a change"
        raise OptionError([f"Option 'store_poll_interval': {text}. Lower it, or raise {option}."])


def _is_default(values: OptionValues, option: str) -> bool:
    return values.sources[option] == "default"


def _check_gevent() -> None:
    """Raise if real threads would have to use gevent's queues or sockets."""
    is_io_patched = _is_patched_by_gevent("queue") or _is_patched_by_gevent("socket")
    if is_io_patched and not _is_patched_by_gevent("threading"):
        raise RendezvousError(
            "gevent has patched queue or socket, but not threading. The threads of the rendezvous would hang. Call "
            "patch_all() with thread=True, or make the rendezvous in a process without gevent."
        )


def _is_patched_by_gevent(module: str) -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched(module))


def _choose_node_id(given: str | None, backend: str) -> str:
    """Return the id that the backend has given, or a random one."""
    if given is None:
        return f"{SystemRandom().getrandbits(48):012x}"

    # The id becomes part of a file name, and launchers send it to each other as a line of ASCII.
    if not re.fullmatch(r"[A-Za-z0-9._-]{1,64}", given):
        raise ValueError(
            f"The backend '{backend}' chose the node id {given!r}; expected 1 to 64 ASCII letters, digits, "
            "'.', '_' or '-'. Pass such a node_id, or None for a random one."
        )
    return given


def _session_settings(
    run_id: str, backend: str, min_nodes: int, max_nodes: int, values: OptionValues
) -> SessionSettings:
    return SessionSettings(
        run_id=run_id,
        backend=backend,
        rules=Rules(
            min_nodes=min_nodes, max_nodes=max_nodes, interval=values["keep_alive_interval"], ttl=ttl_of(values)
        ),
        policy=_leader_policy(values, min_nodes, max_nodes),
        bootstrap_timeout=values["bootstrap_timeout"],
        scale_up_delay=values["scale_up_delay"],
        connect_timeout=values["connect_timeout"],
        store_outage_timeout=values["store_outage_timeout"],
        closed_ttl=values["closed_ttl"],
        fail_when_drained=values["fail_when_drained"],
        poll_delay=max(0.0, values["store_poll_interval"] - POLL_INTERVAL),  # how much later than usual it sees changes
        has_run_key=bool(values["run_key"] or values["run_key_file"]),
    )


def _leader_policy(values: OptionValues, min_nodes: int, max_nodes: int) -> Policy:
    """Return the settings by which this node decides while it leads."""
    # By default the leader chooses this wait, by the number of nodes that were lost.
    regroup = None if _is_default(values, "regroup_timeout") else values["regroup_timeout"]

    # Unless the user has set a limit, a job that hangs again and again gets one (rule 18). It leaves enough rounds to
    # drain a bad host.
    has_default_limit = _is_default(values, "max_rounds_without_progress")
    detects_hangs = bool(values["hang_timeout"] or values["stall_timeout"])
    max_hung_rounds = 0  # no limit
    if has_default_limit and detects_hangs:
        max_hung_rounds = max(HUNG_ROUNDS, values["max_node_failures"])

    return Policy(
        last_call=values["last_call_timeout"],
        regroup=regroup,
        leave_timeout=values["leave_timeout"],
        restart_on_node_loss=values["restart_on_node_loss"],
        placement=values["placement"],
        segment=_read_segment(values, min_nodes, max_nodes),
        max_node_failures=values["max_node_failures"],
        failure_window=values["failure_window"],
        max_futile_rounds=values["max_rounds_without_progress"],
        outlasts_outages=has_default_limit,  # the default limit waits until a fault has lasted for two minutes
        max_hung_rounds=max_hung_rounds,
        drain_stragglers=values["drain_stragglers"],
    )


def _read_segment(values: OptionValues, min_nodes: int, max_nodes: int) -> int:
    """Return how many nodes a round takes from each network domain that it uses; 0 for any number."""
    segment: int | None = values["segment"]
    if not segment:
        return 0
    if values["placement"] != "domain":
        raise OptionError([f"Option 'segment' needs placement=domain; placement is {values['placement']}."])

    largest_round = max_nodes // segment * segment
    if largest_round < min_nodes:
        raise OptionError([f"Option 'segment': no multiple of {segment} is within --nnodes={min_nodes}:{max_nodes}."])
    return segment
