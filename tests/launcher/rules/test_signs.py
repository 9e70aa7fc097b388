"""Which sign of a worker counts for what."""

from __future__ import annotations

import pytest

from rdzv_launcher.rules.signs import (
    AGAINST_HANG,
    AGAINST_LIMIT,
    AGAINST_STALL,
    MOVE,
    NEVER,
    SAVE,
    Signs,
    furthest_step,
)

PROOFS = {"move": MOVE, "stall": AGAINST_STALL, "hang": AGAINST_HANG, "limit": AGAINST_LIMIT, "save": SAVE}

COUNTS_FOR = {
    "stepped": "move stall hang limit",
    "ended": "move stall hang limit",
    "counted": "move hang limit",
    "unknown": "hang limit",
    "debugged": "hang limit",
    "unmeasured": "hang",
    "ran": "hang",
    "computed": "hang",
    "read": "hang",
    "wrote": "hang",
    "sent": "hang",
    "saving": "save",
    "paused_until": "stall hang limit save",
    "step_paused_until": "stall save",  # so a callback's pause hides no hang
    "raised": "",
    "recorded": "",
    "woke": "",
    "saved": "",
}


@pytest.mark.parametrize("sign", [name for name in Signs.__struct_fields__ if getattr(Signs(), name) == NEVER])
def test_each_kind_of_activity_resets_the_expected_timers(sign: str):
    signs = Signs(**{sign: 7.0})
    assert [name for name, proof in PROOFS.items() if signs.quiet_since(proof) == 7] == COUNTS_FOR[sign].split()


def test_quiet_time_starts_at_the_latest_activity_or_the_end_of_a_pause():
    signs = Signs(stepped=1, read=3, counted=2, paused_until=9, step_paused_until=20)
    assert (signs.last(AGAINST_HANG), signs.pause_end(AGAINST_HANG), signs.quiet_since(AGAINST_HANG)) == (3, 9, 9)
    assert (signs.last(MOVE), signs.pause_end(MOVE), signs.quiet_since(MOVE)) == (2, NEVER, 2)


@pytest.mark.parametrize(("steps", "furthest"), [([], None), ([None], None), ([None, 0], 0), ([3, 0], 3)])
def test_furthest_step_is_the_highest_step_of_any_worker(steps: list[int | None], furthest: int | None):
    assert furthest_step(Signs(step=step) for step in steps) == furthest
