"""Which differences between the members of a round, or from the last round, get a warning."""

from __future__ import annotations

import importlib.util
import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from rdzv_testing.suite import eventually

if importlib.util.find_spec("torch") is not None:
    import torch.distributed as dist

    from rdzv_launcher import comparison
    from rdzv_launcher.launch.member_samples import offer_samples, read_samples
    from rdzv_launcher.launch.script import Script, find_script

pytestmark = pytest.mark.needs_torch


class Member:
    def __init__(self, host: str, *, workers=2, script="train.py", torch="2.13.0", is_fixed=True) -> None:
        self.workers, self.torch = workers, torch
        self.script = SimpleNamespace(name=script, checksum="aaaa")
        self.handler = Mock(local_addr=host, round=0, settings=Mock(min_nodes=2, max_nodes=2 if is_fixed else 4))
        self.comparison = comparison.Comparison(self.handler, self.script, workers)

    @property
    def warnings(self) -> list[str]:
        return [call.kwargs["reason"] for call in self.handler.report_event.call_args_list]


@pytest.fixture
def meet(monkeypatch):
    numbers = iter(range(1, 100))

    def meet(*members: Member) -> None:
        store, number = dist.HashStore(), next(numbers)
        for member in members:
            monkeypatch.setattr(comparison, "torch", SimpleNamespace(__version__=member.torch))
            member.comparison.offer(store)
        for rank, member in enumerate(members):
            member.handler.round = number
            member.comparison.learn(store)
            member.comparison.compare(rank, len(members), sum(one.workers for one in members))

    return meet


@pytest.mark.parametrize(
    ("others", "warning"),
    [
        pytest.param({}, "", id="a spare like the others"),
        pytest.param({"script": "serve.py"}, "", id="another program"),
        ({"workers": 1}, "The world size of round 2 is 3, but was 4"),
        ({"torch": "2.14.1"}, "In round 2, the version of torch differs between the nodes: 2.13.0 on a, 2.14.1 on c"),
    ],
)
def test_a_spare_that_differs_is_logged_once_on_each_node(meet, others, warning):
    first, spare = Member("a"), Member("c", **others)
    meet(first, Member("b"))
    meet(first, spare)
    meet(first, spare)
    for member in (first, spare):
        assert [text[: len(warning)] for text in member.warnings] == [warning] * bool(warning)


def test_unequal_worker_counts_and_elastic_resizing_get_no_warning(meet):
    fixed = Member("a"), Member("b", workers=1)
    elastic = [Member(host, is_fixed=False) for host in "cde"]
    for members in (fixed, fixed, elastic, elastic[:2]):
        meet(*members)
    assert not any(member.warnings for member in (*fixed, *elastic))


def test_a_stale_copy_of_the_script_is_logged_and_its_repair_is_not(meet):
    first, stale = Member("a"), Member("b")
    stale.script.checksum = "0ld0"
    meet(first, stale)
    stale.script.checksum = "aaaa"
    meet(first, stale)
    (warning,) = first.warnings
    assert "the script train.py differs between the nodes: aaaa on a, 0ld0 on b" in warning


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize(("checksum", "warnings"), [("bbbb", 1), ("", 0)], ids=["edited", "unknown"])
def test_a_script_that_was_edited_before_a_restart_is_logged(meet, nodes, checksum, warnings):
    members = [Member(host) for host in "ab"[:nodes]]
    meet(*members)
    for member in members:
        member.script.checksum = checksum
    meet(*members)
    assert ["the script train.py has changed" in text for text in members[-1].warnings] == [True] * warnings


def test_late_member_of_a_large_job_compares_its_settings_in_one_store_call():
    store = Mock(wraps=dist.HashStore())
    for number in range(100):
        store.reset_mock()
        offer_samples(store, {"address": {f"host-{number}": ""}, "torch": {"2.13.0": f"host-{number}"}})
    assert len(store.mock_calls) == 1
    assert [len(values) for values in read_samples(store).values()] == [4, 1]


@pytest.mark.parametrize(
    ("entrypoint", "arguments", "path"),
    [
        ("/usr/bin/python3", ["-u", "src/train.py", "config.py"], "src/train.py"),
        ("python", ["-W", "ignore", "train.py"], "train.py"),
        ("python", ["-u", "-m", "llm.train"], "llm/train.py"),
        ("python", ["-c", "print(1)"], ""),
        ("./run.sh", ["train.py"], "./run.sh"),
        (print, ["data.txt"], ""),
    ],
)
def test_find_script_picks_the_script_from_entrypoint_and_arguments(entrypoint, arguments, path):
    name = os.path.basename(entrypoint) if isinstance(entrypoint, str) else entrypoint.__name__
    assert find_script(SimpleNamespace(entrypoint=entrypoint, args=arguments, get_entrypoint_name=lambda: name)) == path


def test_nobody_waits_for_a_script_on_a_file_server_that_hangs(tmp_path, monkeypatch):
    """Whoever opens a named pipe blocks in the same way."""
    os.mkfifo(path := tmp_path / "train.py")
    monkeypatch.setattr(os.path, "isfile", lambda _: True)
    script = Script(str(path))
    script.read_again()
    script.read_again()
    assert script.checksum == ""
    path.write_text("print('the server is back')")
    eventually("it is read", lambda: script.checksum)
