"""Draws the disturbances of a job from its seed. This module needs no torch."""

from __future__ import annotations

from random import Random

from tests.jobs.plain.exact.configurations import Configuration
from tests.jobs.plain.exact.records import Disturbance, Place

MOST_KILLS = 3
KILLS = ("kill", "late kill", "late kill", "kill in a save")
KINDS_OF_PLACES = ("batch", "batch", "gradients", "gradients", "evaluation", "evaluation", "end")


def draw_disturbances(seed: int, configuration: Configuration, places: list[Place]) -> list[Disturbance]:
    """Return up to three kills and perhaps a notice, in the order of the undisturbed job's places."""
    chance = Random(f"{seed} disturbances")
    kinds = chance.choices(KILLS, k=chance.randint(1, MOST_KILLS)) + chance.choice([[], ["notice"]])

    disturbances = []
    for kind in kinds:
        candidates = _places_for(kind, configuration, places)
        kind_of_place = chance.choice([each for each in KINDS_OF_PLACES if any(p.kind == each for p in candidates)])
        place = chance.choice([each for each in candidates if each.kind == kind_of_place])

        # A second kill at the same place comes soon after the resume.
        if disturbances and disturbances[-1].place in candidates and chance.random() < 0.2:
            place = disturbances[-1].place
        rank = chance.randrange(configuration.ranks)
        disturbances.append(Disturbance(kind=kind, rank=rank, place=place, operations=chance.randint(1, 12)))
    return sorted(disturbances, key=lambda each: places.index(each.place))


def _places_for(kind: str, configuration: Configuration, places: list[Place]) -> list[Place]:
    if kind in ("kill", "late kill"):
        return places

    before_end = [place for place in places if place.kind != "end"]
    if kind == "notice":
        return [place for place in before_end if not _precedes_first_cut(place, configuration)]
    return before_end


def _precedes_first_cut(place: Place, configuration: Configuration) -> bool:
    """Whether the job's first batch that ends a pass without training is still ahead.

    A known limit: after a notice that saves right before that batch, the resumed pass has no loss. Accumulation or a
    scaler can put off the save of any earlier notice until then.
    """
    has_cut = configuration.loop == "both" and configuration.cut in ("break at top", "continue at last")
    return has_cut and place.epoch == 1 and place.index < configuration.cut_index
