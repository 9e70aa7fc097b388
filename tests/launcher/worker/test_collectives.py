"""Which groups have a pending collective, from the counters and statuses that torch would give. No GPU is needed."""

from __future__ import annotations

import json
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from rdzv_launcher.worker import collectives, watch
from rdzv_launcher.worker.collectives import Counter, Status, find_pending
from rdzv_launcher.worker.samples import Awaited, Gap, Sample, Stage
from rdzv_launcher.worker.watch import Sampler

COUNTERS = [Counter("0", "nccl", 7), Counter("1", "nccl", 3), Counter("0", "gloo", 7), Counter("2", "gloo", 5)]
ENTRIES = [{"process_group": ["0", ""], "retired": True}, {"process_group": ["2", ""], "retired": False}]


@pytest.fixture
def recorders(monkeypatch: pytest.MonkeyPatch) -> None:
    dumps = {
        collectives.DUMP: lambda *_: json.dumps({"entries": ENTRIES}),
        collectives.DUMP_NCCL: lambda *_: pytest.fail("the entries of NCCL's recorder would ask the GPU"),
    }
    monkeypatch.setitem(sys.modules, collectives.NATIVE_MODULE, SimpleNamespace(**dumps))


@pytest.mark.usefixtures("recorders")
@pytest.mark.parametrize(
    ("statuses", "roughly", "exactly"),
    [
        pytest.param([], "", "", id="no status"),
        pytest.param([("nccl", 7, 7), ("nccl", 3, 3), ("gloo", 5, 5)], "", "", id="all are complete"),
        pytest.param([("nccl", 7, 6), ("nccl", 3, 3)], "0n", "0n", id="the number names the group of NCCL"),
        pytest.param([("nccl", 7, 7), ("nccl", 3, -1)], "1n", "1n", id="none of a group is complete yet"),
        pytest.param([("nccl", 7, 6), ("nccl", 3, 2)], "0n 1n", "0n 1n", id="two groups wait"),
        pytest.param([("nccl", 9, 8)], "", "", id="another number is that of a transfer"),
        pytest.param([("gloo", 5, 4), ("nccl", 7, 7)], "0g 2g", "2g", id="the entries name the group of gloo"),
        pytest.param([("gloo", 3, 2), ("nccl", 7, 6)], "0g 2g 0n", "2g 0n", id="each backend has its own numbers"),
    ],
)
def test_pending_groups(statuses: list[tuple[str, int, int]], roughly: str, exactly: str):
    for is_exact, expected in ((False, roughly), (True, exactly)):
        pending = find_pending(COUNTERS, [Status(*status) for status in statuses], exactly=is_exact)
        assert [counter.name for counter in pending] == expected.split()


class Torch:
    """A stand-in for torch with one group of NCCL, and for a main thread that is blocked in one line."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.begun, self.status, self.now = 7, (7, 7), 0
        self._device_types = ["cuda"]
        self.graph = type("CUDAGraph", (), {"replay": lambda _: "replayed"})
        modules = {
            collectives.PYTHON_MODULE: {"_world": SimpleNamespace(pg_names={self: "0"})},
            collectives.NATIVE_MODULE: {collectives.DUMP_NCCL: self._dump},
            collectives.GRAPHS_MODULE: {"CUDAGraph": self.graph},
        }
        for name, contents in modules.items():
            monkeypatch.setitem(sys.modules, name, SimpleNamespace(**contents))
        for name in collectives.BLOCKING_VARIABLES:
            monkeypatch.delenv(name, raising=False)
        self.block_in("train", "sleep")
        main = SimpleNamespace(frames=lambda: [self._frame], has_moved=lambda *_: False, forget=list, polls=False)
        self._sampler = Sampler(main, patience=1)

    def block_in(self, module: str, call: str) -> None:
        self._frame = eval(f"{call}()", {"__name__": module, call: sys._getframe})

    def sample(self, times: int = 3) -> Sample:
        """Take a sample in each second, and return the last."""
        self.now += times
        return [self._sampler.take(self.now - left, Stage.JOINED) for left in reversed(range(times))][-1]

    def _get_backend(self, _: str) -> SimpleNamespace:
        return SimpleNamespace(name=lambda: "nccl", _get_sequence_number_for_group=lambda: self.begun)

    def _dump(self, with_entries: bool, _: bool) -> str:
        assert not with_entries, "they would ask the GPU"
        if self.status is None:
            return "{}"
        numbers = dict(zip(("last_enqueued_collective", "last_completed_collective"), self.status, strict=True))
        return json.dumps({"pg_status": {"0": numbers}})


@pytest.fixture
def torch(monkeypatch: pytest.MonkeyPatch) -> Torch:
    return Torch(monkeypatch)


SLEEP, ITEM = ("train", "sleep"), ("train", "item")
COLLECTIVE, BACKWARD = (collectives.PYTHON_MODULE, "item"), ("torch.autograd.graph", "run_backward")


@pytest.mark.parametrize(
    ("status", "place", "waits", "pending", "gaps"),
    [
        pytest.param((7, 7), ITEM, False, [], [], id="all is complete"),
        pytest.param((7, 7), BACKWARD, False, [], [], id="computes gradients"),
        pytest.param((7, 6), ITEM, True, ["0n"], [], id="waits for a collective"),
        pytest.param((7, 6), SLEEP, True, ["0n"], [], id="sleeps after it has begun one"),
        pytest.param((7, 7), COLLECTIVE, True, ["0n"], [], id="connects"),
        pytest.param((30, 30), ITEM, False, [], [], id="its transfers are complete"),
        pytest.param((30, 29), ITEM, True, [], [Gap.TRANSFERS], id="waits for a transfer"),
        pytest.param((30, 29), SLEEP, False, [], [Gap.TRANSFERS], id="sleeps after transfers out of order"),
    ],
)
def test_a_sample_with_nccl(torch: Torch, status, place, waits: bool, pending: list[str], gaps: list[Gap]):
    torch.status = status
    torch.block_in(*place)
    sample = torch.sample()
    assert (sample.awaited is Awaited.PEERS, sample.pending, sample.gaps) == (waits, pending, gaps)
    assert (sample.begun, sample.is_readable) == ({"0n": 7}, True)


@pytest.mark.parametrize(
    ("begun", "status", "moves"),
    [(7, (7, 6), False), (8, (8, 6), True), (7, (7, 7), True), (7, (30, 30), True)],
    ids=["nothing", "a collective begins", "one ends", "a transfer"],
)
def test_what_is_a_move(torch: Torch, begun: int, status: tuple[int, int], moves: bool):
    torch.status = 7, 6
    before = torch.sample()
    torch.begun, torch.status = begun, status
    assert (torch.sample().counted_at > before.counted_at) == moves


@pytest.mark.parametrize(("place", "waits"), [(COLLECTIVE, True), (BACKWARD, True), (SLEEP, False), (ITEM, False)])
def test_with_blocking_waits_the_place_says_who_waits(torch: Torch, monkeypatch, place, waits: bool):
    monkeypatch.setenv("TORCH_NCCL_BLOCKING_WAIT", "1")
    torch.status = None
    torch.block_in(*place)
    sample = torch.sample()
    assert (sample.pending, sample.gaps, sample.is_readable) == (["0n"] * waits, [Gap.BLOCKING_WAIT], True)


@pytest.mark.parametrize(
    ("new", "old", "blocks"), [(None, None, False), (None, "1", True), ("True", None, True), ("0", "1", False)]
)
def test_which_variable_makes_waits_block(torch: Torch, monkeypatch, new, old, blocks: bool):
    for name, value in (("TORCH_NCCL_BLOCKING_WAIT", new), ("NCCL_BLOCKING_WAIT", old)):
        if value:
            monkeypatch.setenv(name, value)
    assert (Gap.BLOCKING_WAIT in torch.sample().gaps) == blocks
    assert not collectives.waits_blocking([Counter("0", "gloo", 7)])


@pytest.mark.parametrize(("begun", "is_readable"), [(1, True), (7, False)])
def test_a_recorder_may_be_empty_only_while_nccl_connects(torch: Torch, begun: int, is_readable: bool):
    torch.begun, torch.status = begun, None
    assert torch.sample().is_readable == is_readable


def test_each_replay_of_a_cuda_graph_is_a_move(torch: Torch):
    assert torch.sample().gaps == []
    for _ in range(3):
        assert torch.graph().replay() == "replayed"
        assert torch.sample(1).counted_at == torch.now
    sample = torch.sample(10)
    assert (sample.counted_at < torch.now - 5, sample.gaps) == (True, [Gap.CUDA_GRAPHS])


@pytest.mark.parametrize(
    ("status", "place", "is_blocked"),
    [((7, 6), ITEM, True), ((7, 7), COLLECTIVE, True), ((7, 6), SLEEP, False), ((30, 29), ITEM, False)],
)
def test_when_a_wait_is_certain(torch: Torch, status, place, is_blocked: bool):
    torch.status = status
    torch.block_in(*place)
    assert torch.sample().is_blocked == is_blocked


def test_if_a_guess_fails_the_worker_seems_to_work_and_is_still_counted(torch: Torch, monkeypatch):
    monkeypatch.delattr(watch, "find_awaited")
    sample = torch.sample(10)
    assert (sample.is_readable, sample.counted_at, sample.moved_at) == (True, 2, 10)


@pytest.mark.parametrize(("backend", "is_alone", "counts"), [("mpi", 0, False), ("fake", 0, True), ("fake", 1, False)])
def test_a_backend_without_sequence_numbers_is_unknown(torch: Torch, backend: str, is_alone: int, counts: bool):
    world, group = sys.modules[collectives.PYTHON_MODULE]._world, Mock(_device_types=["cpu"])
    group._get_backend()._get_sequence_number_for_group.side_effect = RuntimeError
    world.pg_names, world.pg_map = ({} if is_alone else world.pg_names) | {group: "1"}, {group: (backend, None)}
    sample = torch.sample()
    assert (sample.is_readable, sample.gaps) == (counts, [] if counts else [Gap.SEQUENCE_NUMBERS])
