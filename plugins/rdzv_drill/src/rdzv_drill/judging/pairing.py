"""Finds the step from which the second start goes on, and pairs the repeated updates with their first run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile

from rdzv_drill.probe.records import Held, Update

Pair = tuple[Update, Update]
"""An update of the first start, and its repetition."""

HEAD = 16
"""This many updates of the second start decide where it continues."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Replay:
    """What one rank has repeated."""

    history: Sequence[Update]
    """All updates of the first start."""
    resumed: Sequence[Update]
    """All updates of the second start."""
    pairs: Sequence[Pair]
    stray: Update | None = None
    """The update of the first start in whose place another optimizer has made one. The pairs end before it."""

    @property
    def loaded(self) -> list[Pair]:
        """The first pair of each optimizer. No arithmetic has touched what the second start has loaded for it."""
        firsts: dict[int, Pair] = {}
        for pair in self.pairs:
            firsts.setdefault(pair[0].optimizer, pair)
        return list(firsts.values())

    @property
    def surveys(self) -> list[tuple[Sequence[Held], Sequence[Held]]]:
        """The surveys of both starts before the first repeated step and after it, as far as both have them."""
        return list(takewhile(all, [(was.survey, now.survey) for was, now in self.pairs if was.optimizer == 1][:2]))


def find_replays(old: Mapping[int, Sequence[Update]], new: Mapping[int, Sequence[Update]]) -> dict[int, Replay] | None:
    """Choose the one step that fits all ranks best. Return None if the second start has nothing that was trained."""
    options: dict[int, dict[int, tuple[tuple[int, ...], int]]] = {}
    for rank, history in old.items():
        initial = {update.optimizer: update for update in reversed(history)}
        for place, update in enumerate(history):
            replay = _replay(history, place, new[rank][:HEAD])
            fit, best = _fit(replay, initial), options.setdefault(update.step, {})
            if rank not in best or fit > best[rank][0]:
                best[rank] = fit, place

    def total(step: int) -> tuple[int, ...]:
        return (*map(sum, zip(*(fit for fit, _ in options[step].values()), strict=True)), step)

    step = max(options, key=total)
    if not total(step)[0]:
        return None
    return {rank: _replay(old[rank], place, new[rank]) for rank, (_, place) in options[step].items()}


def _replay(history: Sequence[Update], place: int, new: Sequence[Update]) -> Replay:
    both = list(zip(history[place : place + len(new)], new, strict=False))
    pairs = list(takewhile(lambda pair: (pair[0].kind, pair[0].shapes) == (pair[1].kind, pair[1].shapes), both))
    stray = both[len(pairs)][0] if len(pairs) < len(both) else None
    return Replay(history=history, resumed=new, pairs=pairs, stray=stray)


def _fit(replay: Replay, initial: Mapping[int, Update]) -> tuple[int, ...]:
    """Trained values weigh most. Steps that have changed no weight are told apart by their batch and their rate."""
    trained = 0
    for was, now in replay.loaded:
        first = initial[was.optimizer].state
        trained += 2 * (now.state.weights == was.state.weights != first.weights)
        trained += now.state.moments == was.state.moments != first.moments
    return (
        trained,
        sum(was.batch.inputs == now.batch.inputs for was, now in replay.pairs[:1]),
        sum((was.state.rates, was.state.scale) == (now.state.rates, now.state.scale) for was, now in replay.pairs[:1]),
        sum(_delivered(was) == _delivered(now) for was, now in replay.pairs[:1]),
    )


def _delivered(update: Update) -> list[tuple[str, ...]]:
    return [one.parts for one in update.batch.deliveries.values()]
