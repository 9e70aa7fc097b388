"""When the default limits end a job that gets no further, and which faults they outlast."""

from __future__ import annotations

from dataclasses import asdict

import pytest

from rdzv_core.options import HANDLER_OPTIONS, read_options
from rdzv_engine.runtime.building import _session_settings
from tests.engine.node.story_player import FailingRun

TIMEOUT, DRAINS = {"hang_timeout": "5m"}, {"drain_bad_nodes": True}


class RunWithLimits(FailingRun):
    """Has the limits that follow from these options, and enough nodes for these rounds."""

    def __init__(self, options, rounds: str) -> None:
        names = "abcdefghi"[: 2 + rounds.lower().count("l") + ("b" in rounds)]
        values = read_options(HANDLER_OPTIONS, config=options)
        policy = asdict(_session_settings(values=values, run_id="job", backend="any", min_nodes=1, max_nodes=1).policy)
        super().__init__(names, " ".join(f"{k}={v:d}" for k, v in policy.items() if k.startswith(("max_", "outlasts"))))
        self.left = list(names)

    def play(self, rounds: str) -> int | None:
        """End a round for each letter. Return the number of the round after which the job has given up.

        ``h``: all hang. ``H``: so after new steps. ``b``: the last host hangs. ``c``: all crash. ``l``: a node is lost.
        ``L``: so after 40 s.
        """
        for letter in rounds:
            number = self.cluster.register.round
            self.left = [name for name in self.left if name not in self.drained]
            if letter in "lL":
                self.do(f"wait {40 if letter == 'L' else 1}", f"{self.left.pop()}: leave")
            everyone = " ".join(self.left)
            if letter in "hHb":
                last = "load 7" if letter == "b" else "backward 8"
                self.do("wait 61", f"{' '.join(self.left[:-1])}: stand backward 8", f"{self.left[-1]}: stand {last}")
                self.do(f"{everyone}: show_stack load")
            self.do(f"{everyone}: " + {"c": "crash OSError", "H": f"fail 0 step={number}"}.get(letter, "fail 0"))
            for _ in range(70):
                if self.cluster.register.closed is not None:
                    assert self.cluster.register.ledger.is_due_to_give_up
                    return number
                if self.cluster.register.round == number:
                    self.do("wait 1")
            assert self.cluster.register.round == number + 1
        return None


@pytest.mark.parametrize(
    ("options", "rounds", "last"),
    [
        (TIMEOUT, "hhhhh", 5),
        ({"stall_timeout": "auto"}, "hhhhh", 5),
        (TIMEOUT | DRAINS, "hhhhh", 5),
        (TIMEOUT, "HHHHHH", None),
        (TIMEOUT, "hhhhHhhhhh", 10),
        (TIMEOUT, "hhhhch", None),
        (TIMEOUT, "c" * 9, None),
        (TIMEOUT, "LLLLLLh", None),
        (TIMEOUT | {"max_rounds_without_progress": 0}, "hhhhhh", None),
        (TIMEOUT | {"max_rounds_without_progress": 6}, "hhhhhh", 6),
        (TIMEOUT | {"max_node_failures": 6}, "b" * 6, None),
        (DRAINS, "c" * 8, 8),
        (DRAINS, "cccclcccc", 9),
        (DRAINS, "llllll", None),
        (DRAINS, "LLLLL", 5),
        (DRAINS | {"max_rounds_without_progress": 5}, "lcccc", 5),
    ],
    ids=str,
)
def test_job_without_progress_gives_up_after_the_expected_round(options, rounds, last):
    assert RunWithLimits(options, rounds).play(rounds) == last


@pytest.mark.parametrize("before", ["", "l", "LLLL", "hhhh", "bbb", "ccccH"])
def test_default_limit_lets_a_crashing_job_retry_for_two_minutes(before):
    job = RunWithLimits(TIMEOUT | DRAINS, before)
    assert job.play(before) is None
    began = job.cluster.now
    assert job.play("c" * 9) is not None
    assert job.cluster.now - began >= 120
