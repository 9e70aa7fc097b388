"""Finds the step from which the second start goes on, and pairs the repeated updates with their first run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from rdzv_drill.probe.records import TensorInfo, Update

Pair = tuple[Update, Update]
"""An update of the first start, and its repetition."""

TensorSurvey = Sequence[TensorInfo]

DECIDING_UPDATE_COUNT = 16
"""This many updates of the second start decide where it continues."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Replay:
    """What one rank has repeated."""

    history: Sequence[Update]
    """All updates of the first start."""
    resumed: Sequence[Update]
    """All updates of the second start."""
    pairs: Sequence[Pair]
    displaced_update: Update | None = None
    """The update of the first start in whose place another optimizer has made one. The pairs end before it."""

    @property
    def first_pairs_of_optimizers(self) -> list[Pair]:
        """The first pair of each optimizer. Its repetition shows the state just as the second start has loaded it."""
        first_pairs: dict[int, Pair] = {}
        for was, now in self.pairs:
            first_pairs.setdefault(was.optimizer, (was, now))
        return list(first_pairs.values())

    @property
    def tensor_survey_pairs(self) -> list[tuple[TensorSurvey, TensorSurvey]]:
        """The surveys of both starts before the first repeated step and after it, as far as both have them."""
        pairs = [(was, now) for was, now in self.pairs if was.optimizer == 1]  # only that optimizer gets surveys
        surveys: list[tuple[TensorSurvey, TensorSurvey]] = []
        for was, now in pairs[:2]:
            if not was.survey or not now.survey:
                break
            surveys.append((was.survey, now.survey))
        return surveys


class _Score(NamedTuple):
    """How well the second start fits a place in the history. An earlier field outweighs all later ones.

    Trained weights and optimizer state count most. Steps that have changed no weight are told apart by the inputs of
    the model, by the learning rates, and by the batches that the data loaders have delivered.
    """

    trained_values: int = 0
    same_inputs: int = 0
    same_rates: int = 0
    same_deliveries: int = 0


class _Candidate(NamedTuple):
    """A place in the history of one rank, from which the second start may go on."""

    position: int
    score: _Score


def find_replays(old: Mapping[int, Sequence[Update]], new: Mapping[int, Sequence[Update]]) -> dict[int, Replay] | None:
    """Find the step of the first start that fits the second start best on all ranks, and pair the updates from there.

    ``old`` and ``new`` are the updates of the two starts, by rank. Return None if the second start has loaded no
    weights and no optimizer state that the first one has trained.
    """
    candidates: dict[int, dict[int, _Candidate]] = {}  # by step and rank
    for rank, history in old.items():
        first_new_updates = new[rank][:DECIDING_UPDATE_COUNT]
        for step, candidate in _best_of_each_step(history, first_new_updates).items():
            candidates.setdefault(step, {})[rank] = candidate

    totals = {step: _total_score(by_rank) for step, by_rank in candidates.items()}
    best_step = max(totals, key=lambda step: (totals[step], step))  # of equally good steps, the latest
    if not totals[best_step].trained_values:
        return None
    best_by_rank = candidates[best_step]
    return {rank: _replay(old[rank], best.position, new[rank]) for rank, best in best_by_rank.items()}


def _best_of_each_step(history: Sequence[Update], new: Sequence[Update]) -> dict[int, _Candidate]:
    """Return for each step of the history how well the restarted job's updates, ``new``, fit if they begin there.

    With several optimizers, a step has several updates, and the job may go on from any of them. The best one counts.
    """
    first_updates = {update.optimizer: update for update in reversed(history)}
    best: dict[int, _Candidate] = {}
    for index, update in enumerate(history):
        score = _score(_replay(history, index, new), first_updates)
        if update.step not in best or score > best[update.step].score:
            best[update.step] = _Candidate(index, score)
    return best


def _total_score(by_rank: Mapping[int, _Candidate]) -> _Score:
    scores = [candidate.score for candidate in by_rank.values()]
    return _Score(*(sum(column) for column in zip(*scores, strict=True)))


def _replay(history: Sequence[Update], index: int, new: Sequence[Update]) -> Replay:
    """Pair the new updates with those from ``index`` on, as long as the same optimizers make them."""
    pairs: list[Pair] = []
    for was, now in zip(history[index : index + len(new)], new, strict=False):
        if was.kind != now.kind or was.shapes != now.shapes:
            return Replay(history=history, resumed=new, pairs=pairs, displaced_update=was)
        pairs.append((was, now))
    return Replay(history=history, resumed=new, pairs=pairs)


def _score(replay: Replay, first_updates: Mapping[int, Update]) -> _Score:
    """Rate how well the updates after the restart agree with the earlier ones with which they are paired.

    Weights and optimizer state are compared in each optimizer's first pair; data and rates only in the very first
    pair. ``first_updates`` has each optimizer's first update of the training.
    """
    if not replay.pairs:
        return _Score()

    # Equal weights count twice as much as an equal optimizer state ("moments"). Values that the first start had before
    # any training do not count: a job that starts over has them too.
    trained_values = 0
    for was, now in replay.first_pairs_of_optimizers:
        initial = first_updates[was.optimizer].state
        were_weights_trained = was.state.weights != initial.weights
        if were_weights_trained and now.state.weights == was.state.weights:
            trained_values += 2
        were_moments_trained = was.state.moments != initial.moments
        if were_moments_trained and now.state.moments == was.state.moments:
            trained_values += 1

    was, now = replay.pairs[0]
    return _Score(
        trained_values=trained_values,
        same_inputs=int(was.batch.inputs == now.batch.inputs),
        same_rates=int(was.state.rates == now.state.rates and was.state.scale == now.state.scale),
        same_deliveries=int(_delivered(was) == _delivered(now)),
    )


def _delivered(update: Update) -> list[tuple[str, ...]]:
    return [delivery.parts for delivery in update.batch.deliveries.values()]
