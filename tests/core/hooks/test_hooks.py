"""Hooks watch, describe, veto and order; no plugin can harm the rendezvous or another plugin."""

from __future__ import annotations

import logging
import subprocess
import sys
import threading
from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from rdzv_core.discovery import PluginError
from rdzv_core.events import Event, NodeSpare
from rdzv_core.hooks import Hooks, JoinedRound, Member, hookimpl
from rdzv_core.options import Option
from tests.core.hooks.fake_plugins import Plugin, hooks_of, plugin
from tests.shortages import no_threads

SOON = 30.0
"""Seconds within which what must happen has happened, also on a busy machine."""

EVENT = NodeSpare(run_id="job-7", node_id="n1", backend="redis", round=3, admitted_in=None)


def record(node_id: str, **values: Any) -> SimpleNamespace:
    """A ``Candidate``."""
    return SimpleNamespace(
        node_id=node_id, **{"addr": "192.0.2.1", "attrs": {}, "domain": "", "rank_hint": None} | values
    )


OURS = ("rdzv_core.hooks", "rdzv_core.discovery")


def said(caplog: pytest.LogCaptureFixture) -> list[str]:
    """What the hooks say; threads of other tests may speak of other things."""
    return [entry.getMessage() for entry in caplog.records if entry.name.startswith(OURS)]


# --- the hooks ----------------------------------------------------------------------------------------------


def test_event_hook_gets_events_in_order_on_a_background_thread():
    got: list[tuple[Event, str]] = []

    def rdzv_event(event: Event) -> None:
        got.append((event, threading.current_thread().name))

    hooks = hooks_of(watcher=plugin(rdzv_event=rdzv_event))
    for number in range(3):
        hooks.event(NodeSpare(run_id="job-7", node_id="n1", backend="redis", round=number, admitted_in=None))
    assert hooks.drain(SOON)
    assert [event.round for event, _ in got] == [0, 1, 2]
    assert {thread for _, thread in got} == {"rdzv-event-hooks"}


def test_event_hook_gets_the_options_of_the_handler_that_has_sent_the_event():
    got = []

    def rdzv_options():
        return [Option(name="webhook_url", kind="text", default="nowhere", sentence="Where events go.")]

    def rdzv_event(event: Event, options) -> None:
        got.append(options["webhook_url"])

    hooks = hooks_of(webhook=plugin(rdzv_options=rdzv_options, rdzv_event=rdzv_event))
    sinks = [hooks.observers("job-7", {"webhook_url": url}).events for url in ("first", "second")]
    for sink in (*sinks, hooks.event):
        sink(EVENT)

    assert hooks.drain(SOON)
    assert got == ["first", "second", "nowhere"]


def test_slow_event_hook_drops_excess_events_without_blocking(caplog: pytest.LogCaptureFixture):
    entered, go_on = threading.Event(), threading.Event()
    got: list[Event] = []

    def rdzv_event(event: Event) -> None:
        entered.set()
        assert go_on.wait(SOON)
        got.append(event)

    hooks = hooks_of(slow=plugin(rdzv_event=rdzv_event))
    hooks.event(EVENT)
    assert entered.wait(SOON)
    for _ in range(1005):
        hooks.event(EVENT)
    assert hooks.drain(0.01) is False
    go_on.set()
    assert hooks.drain(SOON)
    assert len(got) == 1001
    assert len([text for text in said(caplog) if "too slow" in text]) == 1


def test_a_forked_child_gets_its_events():
    program = """
import os
from rdzv_core.hooks.background import Background
got = []
sink = Background(got.append)
sink("parent")
sink.drain(30)
if os.fork() == 0:
    sink("child")
    sink.drain(30)
    print(*got)
"""

    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=100) == "parent child\n"


@pytest.mark.parametrize("error", [RuntimeError, SystemExit])
def test_a_broken_event_hook_is_logged_once_and_others_get_all_events(caplog: pytest.LogCaptureFixture, error):
    got: list[Event] = []

    def broken(event: Event) -> None:
        raise error("no disk")

    hooks = hooks_of(
        a=plugin(rdzv_event=lambda event: got.append(event)),
        b=plugin(rdzv_event=broken),
        c=plugin(rdzv_event=lambda event: got.append(event)),
    )
    hooks.event(EVENT)
    hooks.event(EVENT)
    assert hooks.drain(SOON)
    assert got == [EVENT] * 4
    assert len([text for text in said(caplog) if "'b' failed in rdzv_event" in text]) == 1


def test_node_attributes_of_all_plugins_are_merged():
    hooks = hooks_of(
        slurm=plugin(rdzv_node_attributes=lambda: {"switch": "s1", "job": "9"}),
        rack=plugin(rdzv_node_attributes=lambda: {"rack": "r7"}),
        silent=plugin(rdzv_node_attributes=lambda: None),
    )
    assert hooks.node_attributes() == {"switch": "s1", "job": "9", "rack": "r7"}


def test_conflicting_node_attribute_comes_from_the_first_plugin():
    first = Plugin({"rdzv_node_attributes": lambda: {"rack": "mine", "x": "1"}}, tryfirst=True)
    hooks = hooks_of(a=first, b=plugin(rdzv_node_attributes=lambda: {"rack": "theirs", "y": "2"}))
    assert hooks.node_attributes() == {"rack": "mine", "x": "1", "y": "2"}


def test_attributes_that_cannot_be_stored_are_left_out_and_logged(caplog: pytest.LogCaptureFixture):
    def fail() -> dict[str, str]:
        raise OSError("no such file")

    hooks = hooks_of(
        a=plugin(rdzv_node_attributes=lambda: {"count": 3, "big": "x" * 2000, "good": "yes"}),
        b=plugin(rdzv_node_attributes=fail),
    )
    assert hooks.node_attributes() == {"good": "yes"}
    text = "\n".join(said(caplog))
    assert "ignoring the attribute 'count'=3, which is not text" in text
    assert "ignoring the attribute 'big': all together have more than 1024 bytes" in text
    assert "'b' failed in rdzv_node_attributes" in text


def test_attributes_that_are_no_dictionary_are_reported(caplog: pytest.LogCaptureFixture):
    assert hooks_of(a=plugin(rdzv_node_attributes=lambda: ["x"])).node_attributes() == {}
    assert "'a' returned ['x'] from rdzv_node_attributes" in "\n".join(said(caplog))


def test_after_join_hook_can_veto_the_round():
    joined = JoinedRound(store=None, rank=3, world=4, addr="gpu-07", follows_failure=False, is_current=lambda: True)
    hooks = hooks_of(a=plugin(rdzv_after_join=lambda joined: f"{joined.addr} is slow."))
    assert hooks.observers("job-7").after_join("job-7", "n1", joined) == "gpu-07 is slow."
    assert hooks_of().veto_round("job-7", "n1", joined) is None


def test_before_join_hook_can_veto_the_join():
    asked: list[tuple[str, str]] = []

    def healthy(run_id: str, node_id: str) -> None:
        asked.append((run_id, node_id))

    hooks = hooks_of(
        a=plugin(rdzv_before_join=healthy), b=plugin(rdzv_before_join=lambda node_id: f"GPU 3 of {node_id} is lost.")
    )
    assert hooks.veto("job-7", "n1") == "GPU 3 of n1 is lost."
    assert hooks_of(a=plugin(rdzv_before_join=healthy)).veto("job-7", "n1") is None
    assert asked[-1] == ("job-7", "n1")
    assert hooks_of().veto("job-7", "n1") is None


def test_before_join_hook_that_raises_vetoes_the_join():
    def broken() -> None:
        raise RuntimeError("driver gone")

    text = hooks_of(gpu=plugin(rdzv_before_join=broken)).veto("job-7", "n1")
    assert text == "The check of hook plugin 'gpu' failed: RuntimeError: driver gone"


def test_before_join_hook_that_returns_an_empty_string_vetoes_the_join():
    assert "'gpu' gives no reason" in (hooks_of(gpu=plugin(rdzv_before_join=lambda: "")).veto("job-7", "n1") or "")


MEMBERS = (
    record("n1", addr="h1", attrs={"rack": "r1"}, domain="d", rank_hint=4),
    record("n2", addr="h2"),
)


def test_place_hook_gets_the_members_and_sets_their_order():
    seen: list[Any] = []

    def rdzv_place(run_id: str, members: tuple[Member, ...]) -> list[str]:
        seen.extend([run_id, *members])
        return [member.node_id for member in reversed(members)]

    placed = hooks_of(topology=plugin(rdzv_place=rdzv_place)).place("job-7", MEMBERS, {"n2": 5}, SOON)
    assert (placed.order, placed.failure) == (("n2", "n1"), None)
    assert seen == [
        "job-7",
        Member(node_id="n1", addr="h1", attributes={"rack": "r1"}, domain="d", rank_hint=4, previous_rank=None),
        Member(node_id="n2", addr="h2", attributes={}, domain="", rank_hint=None, previous_rank=5),
    ]


def test_place_returns_no_order_and_no_failure_if_no_hook_answers():
    for hooks in (hooks_of(), hooks_of(a=plugin(rdzv_place=lambda: None))):
        placed = hooks.place("job-7", MEMBERS, {}, SOON)
        assert (placed.order, placed.failure) == (None, None)


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        (["n1"], "missing ['n2'], unknown []"),
        (["n1", "n1"], "missing ['n2'], unknown []"),
        (["n1", "n2", "n2"], "3 ids for 2 members"),
        (["n1", "n2", "n3"], "missing [], unknown ['n3']"),
        ([], "0 ids for 2 members"),
        (5, "TypeError"),
    ],
)
def test_place_rejects_an_order_that_does_not_list_each_member_once(answer: Any, why: str):
    placed = hooks_of(a=plugin(rdzv_place=lambda: answer)).place("job-7", MEMBERS, {}, SOON)
    assert placed.order is None
    assert why in (placed.failure or "")


@pytest.mark.parametrize("error", [RuntimeError("no map"), SystemExit("no map")])
def test_a_placement_that_raises_is_a_failure_with_its_reason(error: BaseException):
    def rdzv_place() -> Sequence[str]:
        raise error

    placed = hooks_of(a=plugin(rdzv_place=rdzv_place)).place("job-7", MEMBERS, {}, SOON)
    assert (placed.order, placed.failure) == (None, f"It raised {type(error).__name__}: no map")


def test_hanging_place_hook_times_out_and_is_not_called_again_meanwhile():
    go_on = threading.Event()
    asked: list[int] = []

    def rdzv_place(members: tuple[Member, ...]) -> list[str]:
        asked.append(1)
        assert go_on.wait(SOON)
        return [member.node_id for member in members]

    hooks = hooks_of(a=plugin(rdzv_place=rdzv_place))
    assert hooks.place("job-7", MEMBERS, {}, deadline=0.05).failure == "It took longer than 0.05 s."
    assert "still runs" in (hooks.place("job-7", MEMBERS, {}, deadline=0.05).failure or "")
    go_on.set()
    assert hooks._placing.acquire(timeout=SOON)
    assert asked == [1]
    hooks._placing.release()
    assert hooks.place("job-7", MEMBERS, {}, SOON).order == ("n1", "n2")


# --- what a handler is given --------------------------------------------------------------------------------


def test_observers_forward_to_the_event_attribute_join_and_place_hooks(monkeypatch: pytest.MonkeyPatch):
    got: list[Event] = []
    hooks = hooks_of(
        a=plugin(
            rdzv_event=lambda event: got.append(event),
            rdzv_node_attributes=lambda: {"rack": "r7"},
            rdzv_before_join=lambda: "no",
            rdzv_place=lambda run_id, members: [m.node_id for m in members] if run_id == "job-7" else None,
        )
    )
    monkeypatch.setattr(hooks, "place", partial(hooks.place, deadline=SOON))

    observers = hooks.observers("job-7")
    observers.events(EVENT)

    assert hooks.drain(SOON)
    assert got == [EVENT]
    assert observers.attributes == {"rack": "r7"}
    assert observers.before_join("job-7", "n1") == "no"
    assert observers.place(MEMBERS, {}).order == ("n1", "n2")


# --- getting in ---------------------------------------------------------------------------------------------


def test_plugins_are_loaded_only_at_the_first_hook_call():
    made = []

    class Plugin:
        def __init__(self) -> None:
            made.append(self)

    hooks = hooks_of(a=Plugin)
    assert not made
    hooks.veto("job-7", "n1")
    assert made


def test_plugin_given_as_a_class_is_instantiated():
    class Check:
        @hookimpl
        def rdzv_before_join(self) -> str:
            return "no"

    assert hooks_of(a=Check).veto("job-7", "n1") == "no"


@pytest.mark.parametrize(
    ("bad", "why"),
    [
        (ImportError("no pynvml"), "bad 1.0 (mod:bad) cannot be imported: ImportError: no pynvml"),
        (SystemExit(1), "cannot be imported: SystemExit: 1"),
        (plugin(rdzv_evnt=lambda event: None), "cannot be used as a hook plugin: unknown hook 'rdzv_evnt'"),
        (SimpleNamespace(rdzv_event=hookimpl(lambda event: None)), "unhashable"),
        (plugin(rdzv_event=lambda even: None), "Argument(s) {'even'} are declared in the hookimpl"),
    ],
)
def test_a_bad_plugin_is_left_out_and_reported(bad: Any, why: str, caplog: pytest.LogCaptureFixture):
    hooks = hooks_of(bad=bad, good=plugin(rdzv_before_join=lambda: "no"))
    assert hooks.veto("job-7", "n1") == "no"
    assert [name for name, _ in hooks.manager.list_name_plugin()] == ["good"]
    assert why in "\n".join(said(caplog))
    hooks.event(EVENT)
    assert hooks.drain(SOON)


def test_a_bad_plugin_is_raised_under_strict():
    with pytest.raises(PluginError, match="no pynvml"):
        hooks_of(strict=True, bad=ImportError("no pynvml")).veto("job-7", "n1")
    with pytest.raises(PluginError, match="rdzv_evnt"):
        hooks_of(strict=True, bad=plugin(rdzv_evnt=lambda event: None)).veto("job-7", "n1")


@pytest.mark.parametrize(
    ("value", "loaded"),
    [(None, ["a", "b"]), ("", []), (" , ", []), ("b", ["b"]), (" b , a ", ["b", "a"]), ("aa,b", ["b"])],
)
def test_the_environment_chooses_plugins(value: str | None, loaded: list[str], caplog: pytest.LogCaptureFixture):
    environ = {} if value is None else {"RDZV_HOOKS": value}
    hooks = hooks_of(environ, a=plugin(), b=plugin())
    assert [name for name, _ in hooks.manager.list_name_plugin()] == loaded
    assert ("There is no plugin 'aa'" in caplog.text) is (value == "aa,b")


def test_calls_can_be_traced(caplog: pytest.LogCaptureFixture):
    def broken() -> None:
        raise RuntimeError("driver gone")

    hooks = hooks_of({"RDZV_TRACE_HOOKS": "1"}, gpu=plugin(rdzv_before_join=lambda: "no"))
    hooks.veto("job-7", "n1")
    assert said(caplog) == [
        "Hook rdzv_before_join(run_id='job-7', node_id='n1', options=OptionValues(default options)) -> gpu",
        "Hook rdzv_before_join = ['no']",
    ]
    caplog.clear()
    hooks_of({"RDZV_TRACE_HOOKS": "1"}, gpu=plugin(rdzv_before_join=broken)).veto("job-7", "n1")
    assert said(caplog)[-1] == "Hook rdzv_before_join = RuntimeError: driver gone"
    caplog.clear()
    hooks_of({"RDZV_TRACE_HOOKS": "0"}, gpu=plugin(rdzv_before_join=lambda: "no")).veto("job-7", "n1")
    assert said(caplog) == []


def test_the_environment_of_the_process_is_read_by_default(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("RDZV_HOOKS", "")
    monkeypatch.setattr(logging.getLogger("rdzv_core.discovery"), "disabled", True)
    assert Hooks().manager.list_name_plugin() == []


def test_place_hook_without_a_thread_is_a_failure_of_one_round_only():
    hooks = hooks_of(a=plugin(rdzv_place=lambda: ["n2", "n1"]))
    with no_threads():
        assert "can't start new thread" in (hooks.place("job-7", MEMBERS, {}, SOON).failure or "")
    assert hooks.place("job-7", MEMBERS, {}, SOON).order == ("n2", "n1")
