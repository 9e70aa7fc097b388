"""How a launcher goes on, told in ``tables/supervise.txt``. ``make accept`` writes the answers anew.

A stanza is one round. Each of its lines gives the time and the facts that have changed, and the line after ``->`` has
the orders that follow, up to the first that waits or ends the round:

    limits exit_timeout=5               fields of ``Limits``
    at 0: work=FAILED restarts_left=1   fields of ``Facts``, ``News`` and ``Programs``; a restart also sets ``waiting``
    at 2: gone                          no worker and no process is left
    next round follows_loss             asks what the restart has cost
"""

from __future__ import annotations

import math
from ast import literal_eval
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from rdzv_core.errors import RendezvousConnectionError
from rdzv_engine.machine.news import News
from rdzv_engine.machine.state.register import Outlook, Restart
from rdzv_launcher.rules import supervise as orders
from rdzv_launcher.rules.supervise import Facts, Limits, Programs, State, Work, costs_restart, supervise
from tests.engine.machine.script import Stanza, stanzas
from tests.generated import is_accepting

TABLE = Path(__file__).parent / "tables" / "supervise.txt"
LAST = (orders.GoOn, orders.Wait, orders.Rejoin, orders.Exit)
NAMED = {**Work.__members__, **Restart.__members__, **Outlook.__members__, "away": RendezvousConnectionError("away")}


def read(words: list[str]) -> dict[str, Any]:
    pairs = (word.partition("=") for word in words)
    return {name: NAMED[text] if text in NAMED else literal_eval(text or "True") for name, _, text in pairs}


def changed(facts: Facts, now: float, changes: dict[str, Any]) -> Facts:
    if changes.pop("gone", False):
        changes |= {"has_workers": False, "has_processes": False}
    if "restart" in changes:
        changes["waiting"] = int(changes["restart"] is not None)
    news = {name: changes.pop(name) for name in News.__struct_fields__ if name in changes}
    programs = {name: changes.pop(name) for name in Programs.__struct_fields__ if name in changes}
    changes |= {"news": replace(facts.news, **news), "programs": replace(facts.programs, **programs)}
    return replace(facts, now=now, **changes)


def describe(order: orders.Order) -> str:
    match order:
        case orders.Wait(until=until):
            return "Wait" if until == math.inf else f"Wait until {until:g}"
        case orders.ReportEnd(work=work, lacks_needed_restart=lacks_needed_restart):
            return f"Report {work.name}{', final' * lacks_needed_restart}"
        case orders.Exit(ending=ending, status=status):
            return f"Exit with {status} ({ending.name})"
    return type(order).__name__


def follow(state: State, facts: Facts, limits: Limits) -> tuple[State, list[orders.Order]]:
    given: list[orders.Order] = []
    while not given or not isinstance(given[-1], LAST):
        state, order = supervise(state, facts, limits)
        given.append(order)
        assert len(given) < 10, "it spins"
    return state, given


def play(stanza: Stanza) -> Iterator[str]:
    state, facts, limits = State(), Facts(now=0, restarts_left=1), Limits()
    for line in (line for line in stanza.lines if not line.startswith("->")):
        yield line
        verb, *words = line.split()
        if verb == "limits":
            limits = replace(limits, **read(words))
        elif verb == "next":
            yield f"-> it costs {'a' if costs_restart(state, follows_loss=len(words) > 1) else 'no'} restart"
        else:
            facts = changed(facts, float(words[0].rstrip(":")), read(words[1:]))
            state, given = follow(state, facts, limits)
            yield "-> " + "; ".join(map(describe, given))


if is_accepting():
    TABLE.write_text("\n".join("\n  ".join([stanza.title, *play(stanza)]) + "\n" for stanza in stanzas(TABLE)))


@pytest.mark.parametrize("stanza", [pytest.param(stanza, id=stanza.title) for stanza in stanzas(TABLE)])
def test_supervisor_decisions_match_the_table(stanza: Stanza):
    assert list(play(stanza)) == list(stanza.lines)


@pytest.mark.parametrize(("now", "is_explained"), [(0.01, False), (2.0, True)])
def test_the_longer_time_of_a_saving_worker_is_logged_only_if_the_worker_needs_it(now, is_explained):
    state = State(stop_ordered_at=0.0, kill_timeout=2.0)
    _, wait = supervise(state, Facts(now=now, workers_saving_at=-1.0), Limits())
    assert (wait.until, bool(wait.why)) == (30, is_explained)


CHANGES = st.fixed_dictionaries(
    {},
    optional={
        "work": st.sampled_from([Work.FINISHED, Work.FAILED]),
        "restart": st.sampled_from([None, *Restart]),
        "outlook": st.sampled_from(Outlook),
        "outcome": st.sampled_from(["success", "failed", "closed", "ended"]),
        "restarts_left": st.integers(0, 1),
        "got_sigterm_at": st.just(0.0),
        "notice_ends_at": st.floats(0, 100),
        "is_peer_stopping": st.booleans(),
        "workers_saving_at": st.floats(0, 100),
        "main_thread_saving_at": st.floats(0, 100),
        "any_wrote_at": st.floats(0, 100),
        "may_be_saving": st.booleans(),
        "has_refusal": st.booleans(),
        "store_error": st.just(NAMED["away"]),
        **dict.fromkeys(("gone", "is_planned", "has_notice", "are_ranks_known", "hosts_round_store"), st.booleans()),
    },
)


@given(st.lists(st.tuples(st.floats(0, 40), CHANGES), max_size=8))
def test_supervisor_exits_with_0_only_on_success_and_rejoins_only_without_processes(moments):
    state, facts, said = State(), Facts(now=0), []
    for seconds, changes in moments:
        facts = changed(facts, facts.now + seconds, dict(changes))
        state, given = follow(state, facts, Limits(finish_timeout=60))
        said += map(type, given)

        last = given[-1]
        assert not isinstance(last, orders.Wait) or last.until > facts.now
        assert not isinstance(last, orders.Exit) or last.status or facts.news.outcome == "success"
        assert not isinstance(last, orders.Rejoin) or (orders.Terminate in said and not facts.has_processes)
        if (
            facts.has_notice
            and facts.now >= facts.notice_ends_at + orders.LEADER_WAIT_SECONDS
            and not facts.news.outcome
        ):
            assert not isinstance(last, orders.GoOn)

        if isinstance(last, orders.Rejoin | orders.Exit):
            break

    assert all(said.count(kind) <= 1 for kind in (orders.Terminate, orders.Kill, orders.ReportEnd, orders.FailJob))
