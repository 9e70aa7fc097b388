from __future__ import annotations

from datetime import UTC, datetime

import pytest
from rdzv_k8s.ages import Sightings, least_age
from rdzv_k8s.objects import Metadata, Object, Spec, Write


def at(seconds):
    return datetime.fromtimestamp(seconds, UTC)


@pytest.mark.parametrize(
    ("server_time", "own_time", "age"), [(130, 130, 29), (900, 102, 2), (102, 900, 1), (50, 130, 0)]
)
def test_one_wrong_clock_makes_no_object_older(server_time, own_time, age):
    found = Object(Metadata(1, managed_fields=(Write(at(10)), Write(at(100)))), Spec(renew_time=at(100)))
    assert least_age(found, at(server_time), own_time) == age


def test_a_version_is_not_older_than_the_last_sighting_of_another():
    sightings = Sightings()
    assert sightings.written_at("a", 1, age=30, now=100) == 70
    assert sightings.written_at("a", 1, age=0, now=105) == 70
    assert sightings.written_at("a", 2, age=500, now=110) == 105
