"""Checks the store by using it.

A run stores a *record* of each node, which the *roster* lists. The *register* holds the leader's latest decision, and
*pages* list the members of a round. A *run key* is the secret with which the nodes of a job sign all that.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median
from time import monotonic

from rdzv_command.doctor.findings import duration, warn_if
from rdzv_core.backend import CoordinationBackend, Finding
from rdzv_core.endpoint import Endpoint, is_loopback

SLOW_CALL = 0.1
"""Seconds from which a call to the store is too slow."""
TIMEOUT = 5.0
"""Seconds to see a change."""
CALLS = 9
"""How many calls are timed."""
TTL = 15.0


def check_access(backend: CoordinationBackend) -> Iterator[Finding]:
    """Check that the store accepts this node."""
    backend.get_state()
    yield Finding(level="ok", check="access", text=f"The {backend.name} backend answers, and accepts this node.")


def check_server(backend: CoordinationBackend, nodes: int) -> Iterator[Finding]:
    """Let the backend check its server."""
    yield from backend.examine(nodes)


def check_run_key(endpoint: Endpoint | None, own: str, has_key: bool) -> Iterator[Finding]:
    """Warn if other machines reach the store, and no run key is set."""
    if has_key:
        yield Finding(level="ok", check="run key", text="A run key is set, so nodes ignore unsigned data.")
        return
    if endpoint is None:
        return  # as with a folder, which the permissions of its files protect

    # Even a store at localhost may be open to others, if this node has an address for them.
    has_outer_address = bool(own) and not is_loopback(own)
    if has_outer_address or not endpoint.is_loopback:
        yield Finding(
            level="warning",
            check="run key",
            text="No run key is set: anyone who may write to the backend can join a job and become its rank 0.",
            advice="Give each job a random RDZV_RUN_KEY, the same on all its nodes. 'openssl rand -hex 32' makes one.",
        )


def check_latency(backend: CoordinationBackend) -> Iterator[Finding]:
    """Time some calls."""
    times = []
    for _ in range(CALLS):
        began = monotonic()
        backend.get_state()
        times.append(monotonic() - began)

    took = median(times)
    text = f"A call to the backend takes {duration(took)}, the median of {CALLS}."
    advice = "Use a backend that is nearer or less busy: a node makes several calls before it can start."
    yield warn_if(took >= SLOW_CALL, "latency", text, advice)


def check_round_trip(backend: CoordinationBackend) -> Iterator[Finding]:
    """Do what the nodes of a job do. If a step fails, what was written expires."""
    node = "doctor"
    backend.announce(node, 1, b"record", TTL)
    backend.set_state(b"register")
    backend.publish("group", [b"page"], TTL)
    backend.remember(b"entry", TTL)
    held = backend.wait_state(None, TIMEOUT)
    page = backend.page("group", 0)

    # A leader also renews the register, and reads what has changed in the roster.
    is_known = backend.keep_alive(node, 1, TTL, keep=TTL, group="group").known
    roster = backend.roster()
    backend.announce(node, 2, b"changed", TTL)
    backend.roster(roster and roster.version)

    # The other calls only need to be allowed.
    backend.count()
    backend.replace_entry(b"entry", b"later entry", TTL)
    backend.history()
    backend.withdraw(node, 3, TTL, keep=TTL)
    backend.forget()

    has_register = held is not None and held[0] == b"register"
    has_record = is_known and roster is not None and bool(roster.records)
    if has_register and has_record and page == b"page":
        yield Finding(level="ok", check="round trip", text="A node joined a trial run, and left it.")
    else:
        yield Finding(
            level="failure",
            check="round trip",
            text="The backend lost what a trial run had just written.",
            advice="Check that it does not evict keys, and that reads and writes reach the same server.",
        )
