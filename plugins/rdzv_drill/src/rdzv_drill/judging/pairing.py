"""Finds the step from which the second start goes on, and pairs the repeated updates with their first run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile

from rdzv_drill.probe.records import Update

Pair = tuple[Update, Update]
"""An update of the first start, and its repetition."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Replay:
    """What one rank has repeated."""

    history: Sequence[Update]
    """All updates of the first start."""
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


def find_replays(old: Mapping[int, Sequence[Update]], new: Mapping[int, Sequence[Update]]) -> dict[int, Replay] | None:
    """Choose the one step that fits all ranks best. Return None if the second start has nothing that was trained."""
    options: dict[int, dict[int, tuple[tuple[int, ...], Replay]]] = {}
    for rank, history in old.items():
        initial = {update.optimizer: update for update in reversed(history)}
        for place, update in enumerate(history):
            replay = _replay(history, place, new[rank])
            fit, best = _fit(replay, initial), options.setdefault(update.step, {})
            if rank not in best or fit > best[rank][0]:
                best[rank] = fit, replay

    def total(step: int) -> tuple[int, ...]:
        return (*map(sum, zip(*(fit for fit, _ in options[step].values()), strict=True)), step)

    step = max(options, key=total)
    return {rank: replay for rank, (_, replay) in options[step].items()} if total(step)[0] else None


def _replay(history: Sequence[Update], place: int, new: Sequence[Update]) -> Replay:
    both = list(zip(history[place : place + len(new)], new, strict=False))
    pairs = list(takewhile(lambda pair: (pair[0].kind, pair[0].shapes) == (pair[1].kind, pair[1].shapes), both))
    return Replay(history=history, pairs=pairs, stray=both[len(pairs)][0] if len(pairs) < len(both) else None)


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
        sum(was.batch.deliveries == now.batch.deliveries for was, now in replay.pairs[:1]),
    )
