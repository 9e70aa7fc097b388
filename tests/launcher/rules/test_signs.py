"""Which sign of a worker counts for what."""

from __future__ import annotations

import pytest

from rdzv_launcher.rules.signs import (
    AGAINST_HANG,
    AGAINST_STALL,
    AGAINST_STALL_WITHOUT_STEPS,
    MOVE_SIGNS,
    NEVER,
    SAVE_SIGNS,
    WorkerSigns,
    highest_last_step,
)

SIGN_SETS = {
    "move": MOVE_SIGNS,
    "stall": AGAINST_STALL,
    "hang": AGAINST_HANG,
    "limit": AGAINST_STALL_WITHOUT_STEPS,
    "save": SAVE_SIGNS,
}

COUNTS_FOR = {
    "progress_called_at": "move stall hang limit",
    "program_ended_at": "move stall hang limit",
    "last_collective_sign_at": "move hang limit",
    "unwatchable_at": "hang limit",
    "in_debugger_at": "hang limit",
    "maybe_worked_at": "hang",
    "ran_python_at": "hang",
    "computed_at": "hang",
    "read_at": "hang",
    "wrote_at": "hang",
    "sent_at": "hang",
    "seen_saving_at": "save",
    "own_pause_ends_at": "stall hang limit save",
    "last_pause_ends_at": "stall save",  # so a callback's pause hides no hang
    "lingers_after_raise_since": "",
    "error_file_seen_at": "",
    "woke": "",
    "reported_save_at": "",
}


@pytest.mark.parametrize(
    "sign", [name for name in WorkerSigns.__struct_fields__ if getattr(WorkerSigns(), name) == NEVER]
)
def test_each_kind_of_activity_resets_the_expected_timers(sign: str):
    signs = WorkerSigns(**{sign: 7.0})
    assert [name for name, sign_set in SIGN_SETS.items() if signs.quiet_since(sign_set) == 7] == COUNTS_FOR[
        sign
    ].split()


def test_quiet_time_starts_at_the_latest_activity_or_the_end_of_a_pause():
    signs = WorkerSigns(
        progress_called_at=1, read_at=3, last_collective_sign_at=2, own_pause_ends_at=9, last_pause_ends_at=20
    )
    assert (signs.last_shown_at(AGAINST_HANG), signs.pause_end(AGAINST_HANG), signs.quiet_since(AGAINST_HANG)) == (
        3,
        9,
        9,
    )
    assert (signs.last_shown_at(MOVE_SIGNS), signs.pause_end(MOVE_SIGNS), signs.quiet_since(MOVE_SIGNS)) == (
        2,
        NEVER,
        2,
    )


@pytest.mark.parametrize(("steps", "furthest"), [([], None), ([None], None), ([None, 0], 0), ([3, 0], 3)])
def test_furthest_step_is_the_highest_step_of_any_worker(steps: list[int | None], furthest: int | None):
    assert highest_last_step(WorkerSigns(step=step) for step in steps) == furthest
