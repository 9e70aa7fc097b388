"""The commands of ``docs/resumable.md``. ``tests/torchrun/test_resuming.py`` has the warnings of the trainers."""

from __future__ import annotations

import re

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.needs_torch, pytest.mark.timeout(600)]

PAGE = "docs/resumable.md"


def test_the_whole_script_ends_with_the_same_loss_in_any_world(reader):
    reader.follow(PAGE, "A whole script")
    calm, resumed = re.findall(r"step 60: loss (\S+)", "\n".join(reader.terminal("Terminal").lines()))
    assert float(resumed) == pytest.approx(float(calm), abs=2e-4)


def test_a_script_without_a_checkpoint_is_warned_of(reader):
    reader.follow(PAGE, "A round begins at step 0")
