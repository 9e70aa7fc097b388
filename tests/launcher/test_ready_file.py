"""What the option ``ready_file`` does. The tests of the Kubernetes examples probe it in real jobs."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from rdzv_core.events import NodeJoining, NodeLeft, NodeSpare, RoundAwaited, RoundCompleted
from rdzv_core.options import OptionError
from rdzv_launcher.ready_file import keep_ready_file


def test_the_file_of_a_killed_launcher_is_deleted(tmp_path):
    (tmp_path / "ready").touch()
    keep_ready_file(str(tmp_path / "ready"))
    assert not (tmp_path / "ready").exists()


@pytest.mark.parametrize(("name", "said"), [("model", "exists"), (".", "exists"), ("no/ready", "is missing")])
def test_invalid_path_is_rejected_without_deleting_an_existing_file(tmp_path, name, said):
    (tmp_path / "model").write_text("weights")
    with pytest.raises(OptionError, match=said):
        keep_ready_file(str(tmp_path / name))
    assert (tmp_path / "model").read_text() == "weights"


@pytest.mark.parametrize(
    ("events", "is_ready"),
    [
        pytest.param([NodeJoining, RoundAwaited], False, id="it waits for the first round"),
        pytest.param([NodeJoining, RoundCompleted], True, id="a member"),
        pytest.param([NodeJoining, RoundCompleted, NodeJoining], False, id="between two rounds"),
        pytest.param([NodeJoining, NodeSpare], True, id="a spare"),
        pytest.param([NodeJoining, NodeSpare, NodeLeft], False, id="a spare that has left"),
    ],
)
def test_members_and_spares_are_ready(tmp_path, events, is_ready):
    observe = keep_ready_file(str(tmp_path / "ready"))
    for kind in events:
        observe(Mock(spec=kind))
    assert (tmp_path / "ready").exists() == is_ready
