"""Each option and flag arrives where it is used. No test here runs a real check."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
import rdzv_health
from rdzv_health import hooks, options
from rdzv_testing.suite import Waiting

from rdzv_core.backend import Finding
from rdzv_core.command import main
from rdzv_core.hooks import JoinedRound
from rdzv_core.options import read_options
from tests.plugin_wiring import check_flag, check_option, check_table, first_call, flags_of, options_of, printed
from tests.wiring import Row, options_read_by

GPUS, PAIRS = "health_gpus=8", "health_pairs=always"
FAILED_CHECK = Mock(may_be_temporary=True, finding=lambda: Finding(level="failure", check="any", text="not yet"))


class Clock:
    """Stands for the module ``time``."""

    now = 0.0

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds


def checks_of(hook, values):
    """Let all checks of a hook fail. Return their commands and timeouts, and for how long they were retried."""
    with (
        patch("rdzv_health.checks._Check", return_value=FAILED_CHECK) as check,
        patch("rdzv_health.checks.time", Clock()) as clock,
    ):
        hook(values)
    calls = [call.args for call in check.call_args_list]
    return SimpleNamespace(
        commands={" ".join([Path(command[1]).name, *command[2:]]) for _, command, _ in calls},
        timeouts={timeout for _, _, timeout in calls},
        seconds=round(clock.now),
    )


node = partial(checks_of, hooks.rdzv_before_join)
fabric = partial(checks_of, hooks.rdzv_node_attributes)


def commands(values):
    return node(values).commands


OPTIONS = [
    Row("health_command=./check.sh", commands, {"-c ./check.sh"}),
    Row("health_memory=1kB", commands, {"host.py memory 1000"}),
    Row("health_shm=2kB", commands, {"host.py space 2000 /dev/shm"}),
    Row("health_disk=3kB", commands, {"host.py space 3000 ."}),
    Row("health_disk_path=/scratch", commands, {"host.py space 3000 /scratch"}, given="health_disk=3kB"),
    Row("health_folders=/data:/models", commands, {"host.py folder /data", "host.py folder /models"}),
    Row(GPUS, commands, {"gpus.py 8"}),
    Row(GPUS, lambda values: fabric(values).commands, {"gpus.py fabric"}),
    Row("health_nvlinks=18", commands, {"gpus.py 8 18"}, given=GPUS),
    Row("health_nvlinks=0", commands, {"gpus.py 8 0"}, given=GPUS),
    Row("health_timeout=41", lambda values: node(values).timeouts, {41}, given=GPUS),
    Row("health_timeout=42", lambda values: fabric(values).timeouts, {42}, given=GPUS),
    Row("health_retry_timeout=43", lambda values: node(values).seconds, 43, given=GPUS),
    Row("health_retry_timeout=44", lambda values: fabric(values).seconds, 44, given=GPUS),
]


def members(*, follows_failure=False):
    from torch.distributed import HashStore

    member = partial(JoinedRound, store=HashStore(), world=2, follows_failure=follows_failure, is_current=lambda: True)
    return [member(rank=rank, addr=f"node-{rank}") for rank in range(2)]


def pair(values, *, follows_failure=False):
    """Let two members check their network. Return the calls that create their group, and that judge them."""
    with (
        patch("torch.distributed.ProcessGroupGloo") as group,
        patch("rdzv_health.pairs._all_reduce", return_value=1.0),
        patch("rdzv_health.pairs.bad_ranks", return_value=[]) as judge,
    ):
        joins = [partial(hooks.rdzv_after_join, one, values) for one in members(follows_failure=follows_failure)]
        for waiting in [Waiting(join) for join in joins]:
            waiting.result()
    return SimpleNamespace(group=group.call_args, judge=judge.call_args)


def measured_rounds(values):
    rounds = {"first": pair(values), "after a failure": pair(values, follows_failure=True)}
    return [name for name, calls in rounds.items() if calls.group]


def seconds_for_all_pairs(values):
    with patch("rdzv_health.pairs.time", Clock()) as clock:
        _, may_go_on = first_call("rdzv_health.pairs.call_store", hooks.rdzv_after_join, members()[0], values).args
        while may_go_on():
            clock.sleep(1)
    return clock.now


PAIR_OPTIONS = [
    Row(PAIRS, measured_rounds, ["first", "after a failure"]),
    Row("health_pairs=after_failure", measured_rounds, ["after a failure"]),
    Row("health_pair_factor=7", lambda values: pair(values).judge.args[1], 7, given=PAIRS),
    Row("health_timeout=45", lambda values: pair(values).group.args[3].total_seconds(), 45, given=PAIRS),
    Row("health_timeout=46", seconds_for_all_pairs, 5 * 46, given=PAIRS),
]
FLAGS = [
    Row("--json", lambda output: '"level": "failure"' in output, True, given="RDZV_HEALTH_GPUS=8"),
]


@pytest.mark.parametrize(
    "row", [*OPTIONS, *(pytest.param(row, marks=pytest.mark.needs_torch) for row in PAIR_OPTIONS)], ids=str
)
def test_option_reaches_the_code_that_uses_it(row, monkeypatch, tmp_path):
    monkeypatch.setattr(hooks, "FABRIC_DEVICES", str(tmp_path / "no devices"))
    monkeypatch.setattr(hooks, "_was_fit", Mock())
    check_option(row, lambda conf: read_options(hooks.rdzv_options(), config=conf))


@pytest.mark.parametrize("row", FLAGS, ids=str)
def test_flag_reaches_the_code_that_uses_it(row):
    with patch("rdzv_health.checks._Check", return_value=FAILED_CHECK):
        check_flag(row, lambda line: printed(main, ["health", *line]))


def test_wiring_tables_cover_every_option_and_flag():
    check_table(OPTIONS + PAIR_OPTIONS, options_of(options) | options_read_by(rdzv_health), __file__)
    check_table(FLAGS, flags_of(main, "health"), __file__)
