"""Which differences between two commands keep a late node out of a job, and what is stored about a command."""

from __future__ import annotations

import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from rdzv_engine.machine.state.jobs import Job, relation_to_job
from rdzv_launcher.launch.job_identity import DAY, complete_job, with_arguments

BEGAN = 1_798_296_735
"""2026-12-26."""

DATE_FORMATS = (
    *("%F", "%Y%m%d", "%Y_%m_%d", "%Y/%m/%d", "%Y.%m.%d", "%y%m%d", "%y-%m-%d", "%D", "%d.%m.%Y", "%m-%d-%Y", "%d%m%Y"),
    *("%F_%H", "%y%m%d-%H%M%S", "%d-%m-%Y_%H-%M", "%m%d_%H%M", "%F %T", "%FT%T+00:00"),
    *("%F/%H-%M-%S", "%F_%Hh%M", "2024-01-01/%F", "20240101-%Y%m%d", "%F/%F_%H-%M", "%F_%H-%M-%S_1"),
    *("%b%d", "%d%b%Y", "%b-%d-%Y", "%b%d_%H-%M-%S", "%b%d_%H%M"),
)


def may_replace(member: str, late: str, *, days_later: float = 0) -> bool:
    job = with_arguments(Job(), [member], BEGAN)
    return relation_to_job(with_arguments(Job(), [late], BEGAN + days_later * DAY), job).may_join


@pytest.mark.parametrize("form", DATE_FORMATS)
def test_a_replacement_may_have_the_date_of_its_own_start(form):
    for argument in ("--name={}", "runs/{}/logs", "resnet50_{}", "bs1024-lr0.1-{}.log", "model.{}"):
        for days in (0.4, 1, 10.2, 100.3, 400.7):
            first, later = (time.strftime(form, time.localtime(at)) for at in (BEGAN, BEGAN + days * DAY))
            assert may_replace(argument.format(first), argument.format(later), days_later=days), (argument, later)


@pytest.mark.parametrize("days_later", [0, 29, 31, 400])
@pytest.mark.parametrize("argument", ["--data=2026-12-26", "--data=2024-01-01", "--data=2027-02-20", "--seed=261226"])
def test_a_replacement_may_repeat_a_date_of_any_age(argument, days_later):
    assert may_replace(argument, argument, days_later=days_later)


@pytest.mark.parametrize(
    ("member", "late"),
    [
        ("--data=2024-01-01", "--data=2024-01-02"),
        ("--data=2024-01-01/2026-12-26", "--data=2024-01-02/2026-12-26"),
        ("--name=small-2026-12-26", "--name=large-2026-12-26"),
        ("--name=2026-12-26_seed1", "--name=2026-12-26_seed2"),
        ("--name=20261226_1", "--name=20261226_2"),
        ("--name=2026-12-26", "--name="),
        ("--seed=20240101", "--seed=20240102"),
        ("--seed=123456", "--seed=654321"),
        ("--seed=1226", "--seed=1225"),
        ("--steps=100000", "--steps=200000"),
        ("--steps=100000", "--steps=261226"),
        ("--lr=0.261226", "--lr=0.261225"),
    ],
)
def test_a_late_node_is_refused_if_more_than_a_recent_date_differs(member, late):
    assert not may_replace(member, late)


def test_a_replacement_of_either_release_may_have_a_later_date():
    """Under RDZV_OVERRIDE, releases before 0.1.27 store only ``arguments_checksum``, which includes the date."""
    older, newer = Job(arguments_checksum="0ld"), with_arguments(Job(), ["--name=2026-12-26"], BEGAN)
    assert relation_to_job(older, newer).may_join
    assert relation_to_job(newer, older).may_join


def describe(entrypoint: str, *arguments: object, workers: int = 8, max_nodes: int = 2) -> Job:
    spec = SimpleNamespace(
        entrypoint=entrypoint, args=arguments, local_world_size=workers, get_entrypoint_name=lambda: entrypoint
    )
    handler = Mock(settings=Mock(min_nodes=min(2, max_nodes), max_nodes=max_nodes))
    return complete_job(Job(), spec, handler, "", has_default_id=False)


@pytest.mark.parametrize(
    ("command", "program"),
    [
        (["python", "-u", "/home/hunter2/train.py", "--token", "hunter2"], "train.py"),
        (["python", "-c", "token = 'hunter2'"], ""),
        (["python", "-uc", "token = 'hunter2'"], ""),
        (["bash", "-c", "TOKEN=hunter2 python train.py"], "bash"),
        (["train", "hunter2"], "train"),
    ],
)
def test_a_record_has_the_programs_name_but_no_argument_as_text(command, program):
    job = describe(*command)
    assert job.program == program
    assert "hunter2" not in str(job.attributes(fails_at_loss=False))


@pytest.mark.parametrize(
    ("script", "program"),
    [("train2.py", "train2.py"), ("train-2027-01-05_09-26.py", ""), ("train-1799141160.py", ""), ("Jan05.py", "")],
)
def test_a_job_of_one_node_does_not_name_a_script_that_may_be_a_dated_copy(script, program):
    assert describe("python", "-u", script, max_nodes=1).program == program


@pytest.mark.parametrize(("max_nodes", "may_join"), [(2, False), (4, True)])
def test_the_number_of_workers_counts_only_in_a_job_of_fixed_size(max_nodes, may_join):
    job, smaller = (describe("train", workers=workers, max_nodes=max_nodes) for workers in (8, 7))
    assert relation_to_job(smaller, job).may_join == may_join


@pytest.mark.parametrize(("argument", "may_join"), [(0.1, True), (0.5, False)])
def test_the_numbers_of_a_function_are_compared_and_its_objects_are_not(argument, may_join):
    job, late = describe("train", 0.1, object()), describe("train", argument, object())
    assert relation_to_job(late, job).may_join == may_join
