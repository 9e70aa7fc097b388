"""A rank gets back its loaders' states, but no class that the script has not let Lightning load."""

from __future__ import annotations

from collections import defaultdict, deque
from pathlib import Path

import pytest

from rdzv_core.worker import TrainingRefused
from rdzv_training.lightning.resume.loader_states import decode, encode


@pytest.mark.parametrize(("state", "weights_only"), [({"done": 3}, None), ({"done": 3}, True), (deque([1]), False)])
def test_states_come_back(state, weights_only):
    assert decode(encode([state]), [], weights_only=weights_only) == [state]


@pytest.mark.parametrize(
    ("first_ranks_state", "state"),
    [(Path("shard-0"), Path("shard-1")), (defaultdict(int, seen=1), defaultdict(int, seen=2))],
)
def test_a_class_that_lightning_has_loaded_from_the_file_comes_back(first_ranks_state, state):
    assert decode(encode([state]), [first_ranks_state], weights_only=None) == [state]


@pytest.mark.parametrize("weights_only", [None, True])
@pytest.mark.parametrize("state", [deque([1]), Path("shard-1")])
def test_a_class_that_the_script_has_not_allowed_is_refused(state, weights_only):
    with pytest.raises(TrainingRefused, match="pass weights_only=False"):
        decode(encode([state]), [{"done": 3}], weights_only=weights_only)
