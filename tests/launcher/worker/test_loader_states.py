"""A rank gets back its loaders' states, but no class that the script has not let Lightning load."""

from __future__ import annotations

from collections import deque
from fractions import Fraction

import pytest
import torch

from rdzv_core.worker import TrainingRefused
from rdzv_launcher.worker.resumes.lightning.loader_states import decode, encode


@pytest.mark.parametrize(
    ("own", "of_rank_0"),
    [
        ({"done": 3}, {}),
        ({"done": 3}, deque([1])),
        (deque([Fraction(1, 3)]), deque([Fraction(2, 3)])),
    ],
)
def test_states_come_back(own, of_rank_0):
    assert decode(encode([own]), [of_rank_0]) == [own]


def test_a_class_that_only_this_rank_has_saved_is_refused_until_the_script_allows_it():
    own, of_rank_0 = [deque([Fraction(1, 3)])], [deque()]

    with pytest.raises(TrainingRefused, match=r"contains fractions\.Fraction, .*add_safe_globals"):
        decode(encode(own), of_rank_0)
    with torch.serialization.safe_globals([Fraction]):
        assert decode(encode(own), of_rank_0) == own
