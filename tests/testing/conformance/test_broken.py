"""Each broken backend fails the law that it breaks, and each law catches one."""

from __future__ import annotations

import functools
import inspect
import re
import socket
from collections.abc import Callable
from typing import Any

import pytest
from rdzv_testing.conformance import CoordinationConformance, Power
from rdzv_testing.memory import MemoryBackend, MemoryStore

from rdzv_core import RendezvousHandler, RendezvousParameters, open_handler, rendezvous_handler_registry
from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousConnectionError
from tests.testing.conformance.broken.flaws import FLAWS, FlawBackDoor

TRIES = 10
"""A flaw that shows for a moment passes unseen if this machine stands still at that moment."""


class Laws(CoordinationConformance):
    __test__ = False
    powers = frozenset(Power)
    # Short, since nearly every law here waits for what does not come. test_memory.py has the usual times.
    ttl, notice, slack, deadline = 0.3, 0.5, 0.2, 1.0
    forks = is_patient = True
    late_notice = reconnect = 0.1


def create_handler(kind: type[MemoryBackend], store: MemoryStore, params: RendezvousParameters) -> RendezvousHandler:
    return open_handler(params, lambda _: (kind(store, params.run_id), None))


def verdict(name: str, kind: type[MemoryBackend]) -> BaseException | None:
    """How the law of this name fails on a backend; None if the backend keeps it."""
    law = getattr(Laws(), name)
    marks = [mark for mark in getattr(law, "pytestmark", ()) if mark.name == "parametrize"]
    for case in [{mark.args[0]: value} for mark in marks for value in mark.args[1]] or [{}]:
        store, opened = MemoryStore(), list[MemoryBackend]()

        def open_backend(run_id: str, store: MemoryStore = store, opened: list[MemoryBackend] = opened) -> Any:
            opened.append(kind(store, run_id))
            return opened[-1]

        fixtures: dict[str, Callable[[], Any]] = {
            "run_id": lambda: "law",
            "open_backend": lambda make=open_backend: make,
            "backend": lambda make=open_backend: make("law"),
            "other": lambda make=open_backend: make("law"),
            "back_door": lambda store=store: getattr(kind, "door", FlawBackDoor)(store),
            "endpoint": lambda: "memory",
            "options": dict,
        }
        create = getattr(kind, "create", functools.partial(create_handler, kind))
        rendezvous_handler_registry._creators["memory"] = functools.partial(create, store)
        wanted = {name: fixtures[name]() for name in inspect.signature(law).parameters if name not in case}
        try:
            law(**wanted, **case)
        except (Exception, pytest.fail.Exception) as failure:
            return failure
        finally:
            for backend in opened:
                MemoryBackend.close(backend)
    return None


@pytest.mark.slow
@pytest.mark.parametrize("name", FLAWS)
def test_each_flaw_is_caught_by_its_law(name: str):
    flaw = FLAWS[name]
    assert any(verdict(flaw.law, flaw.backend) for _ in range(TRIES)), f"{flaw.law} is green on {name}"


@pytest.mark.parametrize(
    ("name", "what_it_did", "remedy"),
    [
        ("RetriesAWrite", r"False\), but the store has applied that write", "Never send a write again"),
        ("SureOfAnUnsureWrite", "raised an error with maybe_applied=False", "maybe_applied=True"),
        ("TokenIsContent", "same bytes got the same token", "Store a new random token with each write"),
        ("RunsShareTokens", "same bytes in another run", "Store a new random token with each write"),
        ("TokenIsACounter", "After a rollback", "Store a new random token with each write"),
        ("LeaksForeignErrors", r"get_state\(\) raised ConnectionResetError", "rdzv_core.RendezvousConnectionError"),
        ("LeaksTheErrorOfAWrite", r"set_state\(\) raised TimeoutError", "Catch the errors of your client library"),
        ("DamagedTokenCrashes", "with the token 0 raised AttributeError", "A damaged token can have any type"),
        ("TrimsTokens", r"with the token '\S+ ' returned", "do not convert it"),
        ("SwapsInARead", r"get_state\(\) .* swap bytes and token", "bytes first, and their token second"),
        ("SwapsInAWrite", r"set_state\(\) .* swap bytes and token", "bytes first, and their token second"),
        ("SwapsATokenOfBytes", "swap bytes and token", "bytes first, and their token second"),
        ("SwapsInALostWrite", "swap bytes and token", "bytes first, and their token second"),
        ("ReturnsText", "returned a str first", "Convert it to bytes"),
        ("OutageIsPermanent", "called an outage permanent", "only if a retry cannot help"),
        ("RunsMeet", "The new run 'a:blaw' already holds", "use a hash of the id"),
        ("CloseTwiceCrashes", r"second close\(\) raised RuntimeError", "do nothing if it is called again"),
        ("PicklesByAccident", "cannot pickle", "Inherit rdzv_core.backend.Unpicklable"),
    ],
)
def test_a_failure_says_what_the_backend_did_and_names_the_remedy(name: str, what_it_did: str, remedy: str):
    failure = str(verdict(FLAWS[name].law, FLAWS[name].backend))
    assert re.search(what_it_did, failure)
    assert remedy in failure


@pytest.mark.parametrize(
    "law",
    [
        "test_the_back_door_has_the_powers_that_it_declares",
        "test_a_stale_token_never_wins_even_if_the_store_counts_again",
        "test_an_unsure_write_says_so_or_finds_out",
        "test_a_node_opens_no_more_connections_than_stated",
        "test_a_slow_store_makes_calls_late_and_nothing_else",
        "test_a_late_reader_does_not_see_the_dead",
        "test_a_forgotten_connection_is_replaced_and_hides_no_node",
        "test_a_new_reader_costs_no_more_in_an_old_run",
        "test_pages_are_immutable",
        "test_two_nodes_meet_at_the_endpoint",
    ],
)
def test_a_backend_without_a_flaw_passes_the_same_laws(law: str):
    assert verdict(law, MemoryBackend) is None


LAW_OF = {
    "after_leaving": "test_a_node_that_has_left_deletes_nothing_that_is_needed",
    "count": "test_the_live_nodes_are_counted",
    "examine": "test_a_store_that_works_can_be_examined",
    "expires_in": "test_an_empty_register_has_no_expiry",
    "for_run": "test_another_run_is_read_through_this_one",
    "history": "test_the_history_is_kept_in_order_or_not_at_all",
    "remember": "test_the_history_is_kept_in_order_or_not_at_all",
    "remembered_runs": "test_the_runs_with_a_history_are_listed_or_none",
    "replace_entry": "test_an_entry_of_the_history_is_replaced",
    "runs": "test_the_runs_of_a_store_are_listed_or_none",
    "set_state_for": "test_a_new_round_wakes_rank_0_and_its_write_wakes_all",
    "uptime": "test_the_uptime_is_unknown_or_not_negative",
}
OPTIONAL = {name for name in vars(CoordinationBackend) if name[0] != "_"} - CoordinationBackend.__abstractmethods__


@pytest.mark.parametrize("method", sorted(OPTIONAL))
def test_no_optional_method_passes_by_raising(method: str):
    def refuse(*_):
        raise error

    error = RendezvousConnectionError("refused", permanent=True)
    assert verdict(LAW_OF[method], type("Raises", (MemoryBackend,), {method: refuse})) is error


@pytest.mark.parametrize("method", sorted(OPTIONAL - {"count", "set_state_for"}))  # their defaults do the work
def test_the_law_of_a_missing_method_is_skipped(method: str):
    with pytest.raises(pytest.skip.Exception, match=r"Lacks \w+ no"):
        verdict(LAW_OF[method], type("Lacks", (MemoryBackend,), {method: getattr(CoordinationBackend, method)}))


FORK_LAWS = ("test_a_forked_child_has_its_own_connections", "test_a_forked_child_has_its_own_waits")


@pytest.mark.parametrize("law", FORK_LAWS)
@pytest.mark.parametrize("method", ["set_state", "close"])
def test_a_child_that_uses_a_connection_of_its_parent_is_caught(law: str, method: str):
    ours, theirs = socket.socketpair()

    def use(self, *args):
        ours.shutdown(socket.SHUT_RDWR) if method == "close" else ours.send(b"request")
        return getattr(MemoryBackend, method)(self, *args)

    with ours, theirs:
        assert "has used a connection of its parent" in str(
            verdict(law, type("Shares", (MemoryBackend,), {method: use}))
        )


def test_each_law_catches_something():
    laws = {name for name in dir(CoordinationConformance) if name.startswith("test_")}
    assert laws == {flaw.law for flaw in FLAWS.values()} | set(FORK_LAWS)
