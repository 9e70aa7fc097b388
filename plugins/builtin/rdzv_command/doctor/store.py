"""Checks the store by using it."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median
from time import monotonic

from rdzv_command.doctor.findings import duration, warn_if
from rdzv_core.backend import CoordinationBackend, Finding
from rdzv_core.endpoint import Endpoint, is_loopback
from rdzv_core.options.key_file import HOW_TO_MAKE_A_KEY

SLOW_CALL = 0.1
"""Seconds from which a call to the store is too slow."""
TIMEOUT = 5.0
"""Seconds to see a change."""
CALLS = 9
"""How many calls are timed."""
TTL = 15.0
"""Seconds after which the data of the trial run expires."""


def check_access(backend: CoordinationBackend) -> Iterator[Finding]:
    """Check that the store accepts this node."""
    backend.get_state()
    yield Finding(level="ok", check="access", text=f"The {backend.name} backend answers, and accepts this node.")


def check_server(backend: CoordinationBackend, nodes: int) -> Iterator[Finding]:
    """Let the backend check its server."""
    yield from backend.examine(nodes)


def check_run_key(endpoint: Endpoint | None, own: str, has_key: bool, why_public: str = "") -> Iterator[Finding]:
    """Warn if the run key is no secret, or if none is set although other machines may reach the store.

    ``own`` is this node's address, if known. ``why_public`` is empty unless others can guess the key.
    """
    if why_public:
        yield Finding(level="warning", check="run key", text=why_public, advice=HOW_TO_MAKE_A_KEY)
        return
    if has_key:
        yield Finding(level="ok", check="run key", text="A run key is set, so nodes ignore unsigned data.")
        return
    if endpoint is None:
        return  # the store has no network address; a folder, for example, is protected by its permissions

    # An endpoint at localhost is not enough to be safe. If this node has an address for other machines, they may reach
    # the same store by another name.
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
    """Make each call that the nodes of a job make, and check that the store returns what was written."""
    # Write a record, the register, a page and an entry of the history. Each write of a record needs a higher version.
    node = "doctor"
    first_version, changed_version, last_version = 1, 2, 3
    backend.announce(node, first_version, b"record", TTL)
    backend.set_state(b"register")
    backend.publish("group", [b"page"], TTL)
    backend.remember(b"entry", TTL)

    stored = backend.wait_state(None, TIMEOUT)
    first_page = backend.page("group", 0)

    # A leader also renews the register and the pages with its keep-alive, and reads what has changed in the roster.
    knows_node = backend.keep_alive(node, first_version, TTL, keep=TTL, group="group").known
    roster = backend.roster()
    backend.announce(node, changed_version, b"changed", TTL)
    seen_version = None if roster is None else roster.version
    backend.roster(seen_version)

    # The answers of these calls are not checked. They only show that the server permits them.
    backend.count()
    backend.replace_entry(b"entry", b"later entry", TTL)
    backend.history()
    backend.withdraw(node, last_version, TTL, keep=TTL)
    backend.forget()  # if a call above raises, the data expires by itself

    has_register = stored is not None and stored[0] == b"register"
    is_in_roster = roster is not None and bool(roster.records)
    has_page = first_page == b"page"
    if all([has_register, knows_node, is_in_roster, has_page]):
        yield Finding(level="ok", check="round trip", text="A node joined a trial run, and left it.")
    else:
        yield Finding(
            level="failure",
            check="round trip",
            text="The backend lost what a trial run had just written.",
            advice="Check that it does not evict keys, and that reads and writes reach the same server.",
        )
