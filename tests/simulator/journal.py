"""Invariants that can be checked on what nodes report, so they hold for simulated nodes and for real launchers."""

from __future__ import annotations

import traceback
from dataclasses import dataclass, field

from rdzv_core.events import Event, RoundCompleted, RunClosed

__all__ = ["Broken", "Journal"]


class Broken(Exception):
    """An invariant does not hold. ``law`` is its name."""

    def __init__(self, law: str, sentence: str) -> None:
        super().__init__(f"{law}: {sentence}")
        self.law = law
        self.sentence = sentence

    @property
    def check(self) -> str:
        """The name of the function that has raised this."""
        return traceback.extract_tb(self.__traceback__)[-1].name


@dataclass(slots=True)
class Journal:
    """The events of all nodes of a run. Those of one node come in order."""

    rounds: dict[str, dict[int, RoundCompleted]] = field(default_factory=dict)
    """By round id: which member returned with which rank."""
    _last_round: dict[str, int] = field(default_factory=dict)
    _closed: set[str] = field(default_factory=set)

    def hear(self, event: Event) -> None:
        """Take one event.

        Raises:
            Broken: It contradicts an earlier one.
        """
        if isinstance(event, RunClosed):
            self._closed.add(event.node_id)
        if not isinstance(event, RoundCompleted):
            return

        self.check_no_round_is_reported_after_end(event)
        self.check_reported_rounds_grow(event)
        self.check_reported_rank_is_in_range(event)
        members = self.rounds.setdefault(event.round_id, {})
        if members:
            # The earlier reports agree, so any one stands for all, unless this rank is taken.
            first = next(iter(members.values()))
            self.check_reports_agree(event, members.get(event.rank, first))

        self._last_round[event.node_id] = event.round
        members[event.rank] = event

    def check_no_round_is_reported_after_end(self, event: RoundCompleted) -> None:
        if event.node_id in self._closed:
            raise Broken("I5", f"{_describe(event)}, and had learned that the run is closed")

    def check_reported_rounds_grow(self, event: RoundCompleted) -> None:
        last = self._last_round.get(event.node_id, 0)
        if event.round <= last:
            raise Broken("I3", f"{event.node_id} returned from round {event.round} after round {last}")

    def check_reported_rank_is_in_range(self, event: RoundCompleted) -> None:
        if not 0 <= event.rank < event.world:
            raise Broken("I1", _describe(event))

    def check_reports_agree(self, event: RoundCompleted, other: RoundCompleted) -> None:
        is_alike = event.round == other.round and event.world == other.world
        if not is_alike or event.rank == other.rank:
            raise Broken("I1", f"{_describe(event)}, and {_describe(other)}; they are the same round")


def _describe(event: RoundCompleted) -> str:
    return f"{event.node_id} has rank {event.rank} of {event.world} in round {event.round}"
