"""Today's code does what plain torch and the last release do. Each difference is a fault, or stands in this list."""

from __future__ import annotations

import pytest

from tests.compat.everyday.differences import Allowed
from tests.compat.everyday.table import ALL, HAND_PICKED, TORCH, WITH_ALL_PAIRS, Sequence
from tests.compat.releases import MARKS

ALLOWED = [
    Allowed(
        version=TORCH,
        sequences="ctrl_c|sigterm|sigkill same_command",
        facts=r"next\.workers.*TORCHELASTIC_RESTART_COUNT",
        ours="1",
        reason="The same command continues a job that has not ended.",
    ),
    Allowed(
        version=TORCH,
        sequences="override two_nodes|other_size",
        facts=r".*MASTER_PORT",
        ours="a free one",
        reason="Each round of several nodes has its own master.",
    ),
]

pytestmark = [pytest.mark.xdist_group("everyday"), *MARKS]


def with_marks(sequence: Sequence) -> object:
    marks = []
    if sequence not in WITH_ALL_PAIRS:
        marks.append(pytest.mark.exhaustive)
    if "k8s" in sequence:
        marks.append(pytest.mark.needs_conda("kubernetes"))
    return pytest.param(sequence, id=str(sequence), marks=marks)


@pytest.mark.parametrize("sequence", [with_marks(sequence) for sequence in ALL])
def test_a_script_sees_what_it_saw_before(differences_in, sequence):
    faults = [str(found) for found in differences_in(sequence) if not any(each.explains(found) for each in ALLOWED)]
    if faults:
        pytest.fail("\n".join(faults), pytrace=False)


@pytest.mark.timeout(0)  # its sequence may be the last to be played; each of their waits has a deadline
@pytest.mark.parametrize("allowed", ALLOWED, ids=range(len(ALLOWED)))
def test_each_allowed_difference_still_occurs(differences_in, allowed):
    found = (each for sequence in HAND_PICKED if allowed.applies_to(sequence) for each in differences_in(sequence))
    assert any(map(allowed.explains, found)), "Delete this entry, or add a sequence that shows it to HAND_PICKED."
