"""Scenes of several nodes, in ``stories/``. ``make accept`` writes their messages anew: read the diff.

A story is a title and indented lines:

    run 2:3 max_node_failures=3     --nnodes, and settings or policy, of the nodes that join from here on
    a b: join domain=x              these nodes do something; see the methods of :class:`Play`
    wait 5                          seconds pass
    ->   5.0 a b: ...               at that time these nodes logged a message; a round is one line, in order of rank
"""

from __future__ import annotations

import logging
import shlex
from ast import literal_eval
from collections.abc import Iterator
from concurrent.futures import Future
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.events import JoinGivenUp, NodeJoining, RoundAwaited, RoundCompleted, RoundDecided
from rdzv_engine.machine.register import rewritten
from rdzv_engine.machine.report import Notice, Place, Position, Stall, Standstill
from rdzv_engine.machine.rules import Policy
from rdzv_engine.node.orders import (
    Call,
    CheckFailed,
    Close,
    Connected,
    Finish,
    PeerDied,
    PeerHeard,
    PeerSilent,
    PeerTold,
    WorkersCounted,
    WorkersEnded,
    WorkersPaced,
    WorkersSaved,
    WorkersStalled,
)
from rdzv_engine.wire import encode_register, read_failure
from tests.engine.machine.script import Stanza, stanzas
from tests.engine.node.hall import RUN, Hall, Puppet
from tests.generated import is_accepting


class Play:
    """Plays the lines of one story."""

    def __init__(self) -> None:
        self.hall = Hall()
        self.began = self.hall.now
        self.nodes: dict[str, Puppet] = {}
        self.settings: dict[str, Any] = {}

    def line(self, text: str) -> Iterator[str]:
        names, _, action = text.partition(": ") if ": " in text else ("", "", text)
        verb, *words = shlex.split(action)
        args = [value(word) for word in words if "=" not in word]
        named = {word.partition("=")[0]: value(word.partition("=")[2]) for word in words if "=" in word}
        for name in names.split():
            if name not in self.nodes:
                self.nodes[name] = self.hall.node(name, **self.settings)
            getattr(self, verb)(self.nodes[name], *args, **named)
        if not names:
            getattr(self, verb)(*args, **named)
        self.hall.settle()
        yield text
        yield from self._messages()

    def _messages(self) -> Iterator[str]:
        events, self.hall.events = self.hall.events, []
        said: dict[tuple[str, str], list[tuple[int, str]]] = {}
        for at, event in events:
            if isinstance(event, RoundCompleted):
                text = f"in round {event.round}"
            elif isinstance(event, JoinGivenUp):
                text = f"{event.error}: {event.reason}"
            elif event.level >= logging.INFO and not isinstance(event, NodeJoining | RoundAwaited | RoundDecided):
                text = event.log_line
            else:
                continue
            said.setdefault((f"{at - self.began:5.1f}", text), []).append((getattr(event, "rank", 0), event.node_id))
        for (when, text), nodes in said.items():
            yield f"-> {when} {' '.join(name for _, name in sorted(nodes))}: {text}"
        for name, node in self.nodes.items():
            if node.session.failure is not None:
                yield f"-> {name} has given up: {node.session.failure}"

    def run(self, nnodes: str, **settings: Any) -> None:
        policy = {field.name: settings.pop(field.name) for field in fields(Policy) if field.name in settings}
        low, high = map(int, nnodes.split(":"))
        self.settings = {"low": low, "high": high, "policy": Policy(regroup=0.5, last_call=1.0, **policy), **settings}

    def wait(self, seconds: float) -> None:
        self.hall.advance(seconds)

    def join(self, node: Puppet, timeout: float = 600.0, **record: Any) -> None:
        node.describe(**record)
        node.join(timeout)

    def fail(self, node: Puppet, why: str, step: int | None = None) -> None:
        node.tell(WorkersEnded(step, read_failure(why) if why else None))
        self.join(node)

    def crash(self, node: Puppet, why: str, step: int | None = None, allowed: int = 100) -> None:
        node.tell(WorkersEnded(step, read_failure(why), allowed=allowed))
        self.join(node, timeout=5)

    def crash_for_good(self, node: Puppet, why: str, step: int | None = None, allowed: int = 1) -> None:
        node.tell(WorkersEnded(step, read_failure(why), final=True, stopped=True, allowed=allowed))

    def stop(self, node: Puppet) -> None:
        node.tell(WorkersEnded(None, stopped=True))

    def fail_check(self, node: Puppet) -> None:
        node.tell(CheckFailed("/data is away"))

    def hear_of_unfit(self, node: Puppet, word: str) -> None:
        unfit = node.session.follower.news.unfit
        assert (unfit.value if unfit else "nothing") == word

    def ask_for_restart(self) -> None:
        self.hall.store.poke(RUN, encode_register(rewritten(self.hall.register, "by hand", restart=True)))

    def lose_worker(self, node: Puppet, why: str) -> None:
        node.tell(WorkersEnded(None, read_failure(why)))

    def lose_all_workers(self, node: Puppet, why: str) -> None:
        node.tell(WorkersEnded(None, read_failure(why), stopped=True))

    def finish(self, node: Puppet) -> None:
        node.tell(Finish())

    def connect_late(self, node: Puppet) -> None:
        node.connects = False

    def connect(self, node: Puppet) -> None:
        node.tell(Connected(self.hall.register.round_id, None))

    def leave(self, node: Puppet) -> None:
        node.leave()

    def die(self, node: Puppet) -> None:
        node.over = True

    def stall(self, node: Puppet, **facts: Any) -> None:
        node.tell(WorkersStalled(Stall(rank=node.session.follower.stage.assignment.rank, **facts)))

    def be_silent(self, node: Puppet) -> None:
        node.tell(WorkersStalled(None, silent=True))

    def show_stack(self, node: Puppet, where: str) -> None:
        place = Place(rank=node.session.follower.stage.assignment.rank, where=where, waits=where == "all_reduce")
        self.stall(node, step=0, seconds=0, places=(place,))

    def stand(self, node: Puppet, where: str, begun: int, seconds: float = 60, overdue: int = 0, **facts: Any) -> None:
        rank, waits = node.session.follower.stage.assignment.rank, where == "backward"
        flags = {name: bool(flag) for name, flag in facts.items()}
        sign = "process 7 (python) writes" if flags.get("works") else ""
        position = Position(rank=rank, where=where, waits=waits, begun={"0g": begun}, sign=sign, **flags)
        node.tell(WorkersCounted(Standstill(seconds=seconds, positions=(position,), overdue=bool(overdue))))

    def end_workers(self, node: Puppet) -> None:
        node.tell(WorkersStalled(None, just_ended=True))

    def count_on(self, node: Puppet) -> None:
        node.tell(WorkersCounted(None))

    def progress(self, node: Puppet) -> None:
        node.tell(WorkersStalled(None))

    def pace(self, node: Puppet, seconds: float) -> None:
        node.tell(WorkersPaced(seconds))

    def give_notice(self, node: Puppet, seconds: float) -> None:
        node.tell(Notice(seconds=seconds, reason="it is preempted"))

    def save(self, node: Puppet) -> None:
        node.tell(WorkersSaved())

    def see_dead(self, node: Puppet, other: str) -> None:
        node.tell(PeerDied(other))

    def miss(self, node: Puppet, *others: str) -> None:
        for other in others:
            node.tell(PeerSilent(other, True))

    def hear(self, node: Puppet, other: str) -> None:
        node.tell(PeerHeard(other))

    def ask(self, node: Puppet, other: str) -> None:
        node.tell(PeerTold(self.nodes[other].session.replica.known))

    def close(self, node: Puppet) -> None:
        node.tell(Close("closed", "it is enough", False, 5.0, Future()))

    def lose_pushes(self, node: Puppet) -> None:
        node.deaf = True

    def lose_store(self, node: Puppet) -> None:
        node.cut = True

    def reach_store(self, node: Puppet) -> None:
        node.cut = False

    def lose_rank_0(self, node: Puppet, why: str, permanent: bool = False) -> None:
        node.connect_error = RendezvousConnectionError(why, permanent=permanent)

    def be_refused(self, node: Puppet, why: str) -> None:
        def refuse(_: Call) -> None:
            raise RendezvousConnectionError(why, permanent=True)

        node.before = refuse

    def have_waiting(self, node: Puppet, number: int) -> None:
        assert node.session.follower.waiting == number

    def have_notice(self, node: Puppet) -> None:
        assert node.session.follower.workers.notice is not None

    def readable_by_older_nodes(self) -> None:
        assert self.hall.register == self.hall.register.for_minor(0)


def value(word: str) -> Any:
    return literal_eval(word) if word[0].isdigit() and ":" not in word else word


def played(story: Stanza) -> list[str]:
    play = Play()
    return [said for line in story.lines if not line.startswith("->") for said in play.line(line)]


FILES = sorted(Path(__file__).with_name("stories").glob("*.txt"))
if is_accepting():
    for path in FILES:
        path.write_text("\n".join("\n  ".join([story.title, *played(story)]) + "\n" for story in stanzas(path)))


@pytest.mark.parametrize(
    "story", [pytest.param(story, id=f"{path.stem}: {story.title}") for path in FILES for story in stanzas(path)]
)
def test_story(story: Stanza):
    assert played(story) == list(story.lines)
