"""Which groups have a pending collective, from the counters and statuses that torch has given above a fake GPU."""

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
from tests.jobs.gpu.recordings import HANGS, read_recordings

RECORDINGS = read_recordings()
OLDER, NEWER = "torch-2.14.1-nccl", "torch-2.16.0-nccl2"
WAITER, SLEEPER = 0, 1


class Torch:
    """Replays what torch has told one worker of a hung job, and where its main thread was."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch, self.now, self._device_types = monkeypatch, 0, ["cuda"]
        self.graph = type("CUDAGraph", (), {"replay": lambda _: "replayed"})
        self.group = type("ProcessGroup", (), {"send": lambda _: "sent", "recv": lambda _: "received"})
        self._native = SimpleNamespace(ProcessGroup=self.group, **{collectives.DUMP_NCCL: self._dump})
        modules = {
            collectives.PYTHON_MODULE: SimpleNamespace(_world=SimpleNamespace(pg_names={self: "0"})),
            collectives.NATIVE_MODULE: self._native,
            collectives.GRAPHS_MODULE: SimpleNamespace(CUDAGraph=self.graph),
        }
        for name, module in modules.items():
            monkeypatch.setitem(sys.modules, name, module)
        self.replay(OLDER, "hung-fsdp", SLEEPER)
        main = SimpleNamespace(frames=lambda: [self._frame], has_moved=lambda *_: False, forget=list)
        self._sampler = Sampler(main, patience=1)

    def replay(self, recording: str, case: str, rank: int) -> None:
        self.told = dict(RECORDINGS[recording][case]["counters"][rank])
        setattr(self._native, collectives.DUMP, None if self.told["recorder"] is None else self._dump)
        self.block_in(self.told["module"], "item" if rank == WAITER else "sleep")
        if case == "blocking-wait":
            self._monkeypatch.setenv("TORCH_NCCL_BLOCKING_WAIT", "1")
        elif case == "no-recorder":
            self._monkeypatch.setenv("TORCH_FR_BUFFER_SIZE", "0")

    def block_in(self, module: str, call: str) -> None:
        self._frame = eval(f"{call}()", {"__name__": module, call: sys._getframe})

    def sample(self, times: int = 3) -> Sample:
        """Take a sample in each second, and return the last."""
        self.now += times
        return [self._sampler.take(self.now - left, Stage.JOINED) for left in reversed(range(times))][-1]

    def _get_backend(self, _: str) -> SimpleNamespace:
        told = self.told
        return SimpleNamespace(name=lambda: told["backend"], _get_sequence_number_for_group=lambda: told["begun"]["0"])

    def _dump(self, with_entries: bool, _: bool, backend: str = "nccl") -> str:
        assert not (with_entries and backend == "nccl"), "they would ask the GPU"
        return json.dumps(self.told["recorder"] | {"entries": self.told["active"] if with_entries else []})


@pytest.fixture
def torch(monkeypatch: pytest.MonkeyPatch) -> Torch:
    return Torch(monkeypatch)


FSDP, LOADER, TRANSFER = ((case, WAITER) for case in ("hung-fsdp", "sleeping-loader", "send-recv"))
IDLE = "sleeping-loader", SLEEPER


@pytest.mark.parametrize(
    ("groups", "roughly", "exactly"),
    [
        pytest.param([(OLDER, "hung-start", SLEEPER)], "", "", id="no status"),
        pytest.param([(OLDER, *IDLE), (NEWER, *IDLE)], "", "", id="all are complete"),
        pytest.param([(OLDER, *FSDP), (OLDER, *IDLE)], "0n", "0n", id="the number names the group of nccl"),
        pytest.param([(OLDER, *FSDP), (OLDER, *LOADER)], "0n 1n", "0n 1n", id="two groups wait"),
        pytest.param([(OLDER, *TRANSFER)], "", "", id="another number is that of a transfer"),
        pytest.param([(NEWER, "hung-start", WAITER)], "0n", "0n", id="none of a group is complete yet"),
        pytest.param([(NEWER, *IDLE), (NEWER, *FSDP)], "0n 1n", "1n", id="the entries name the group of nccl2"),
        pytest.param([(OLDER, *IDLE), (OLDER, *FSDP), (NEWER, *LOADER)], "1n 2n", "1n 2n", id="two backends"),
    ],
)
def test_find_pending_lists_the_groups_with_an_unfinished_collective(
    torch: Torch, groups: list[tuple[str, str, int]], roughly: str, exactly: str
):
    """Each recorded worker stands for one process group of a single worker."""
    counters, statuses, entries = [], [], []
    for number, recorded in enumerate(groups):
        torch.replay(*recorded)
        counters += [counter._replace(group=str(number)) for counter in collectives.read_counters()]
        statuses += collectives.read_statuses(counters[-1:]) or []
        entries += [entry | {"process_group": [str(number)]} for entry in torch.told["active"]]
    torch.told["active"] = entries

    for is_exact, expected in ((False, roughly), (True, exactly)):
        assert [counter.name for counter in find_pending(counters, statuses, exactly=is_exact)] == expected.split()


@pytest.mark.parametrize("rank", [WAITER, SLEEPER])
@pytest.mark.parametrize("case", HANGS)
@pytest.mark.parametrize("recording", RECORDINGS)
def test_sample_shows_whether_a_rank_waits_for_peers_or_that_this_is_unknown(
    torch: Torch, recording: str, case: str, rank: int
):
    torch.replay(recording, case, rank)

    sample = torch.sample()

    assert (sample.begun, sample.has_counts) == ({"0n": torch.told["begun"]["0"]}, True)
    if rank == SLEEPER:
        assert sample.awaited is not Awaited.PEERS
    elif case == "no-recorder":
        assert not sample.is_readable
    elif (recording, case) == (OLDER, "blocking-wait"):
        assert (sample.is_readable, sample.gaps) == (True, [Gap.BLOCKING_WAIT])
    else:
        assert (sample.is_readable, sample.awaited) == (True, Awaited.PEERS)


@pytest.mark.parametrize(("name", "value"), [("TORCH_FR_BUFFER_SIZE", "0"), ("TORCH_NCCL_BLOCKING_WAIT", "1")])
def test_first_collective_is_not_pending_if_the_flight_recorder_is_off(torch: Torch, monkeypatch, name, value):
    torch.replay(OLDER, "hung-start", WAITER)
    monkeypatch.setenv(name, value)
    assert torch.sample().pending == []


def test_group_with_a_recorded_first_collective_is_not_connecting():
    assert collectives.find_connecting([Counter("0", "nccl", 1), Counter("1", "nccl", 0)], [Status("nccl", 1, 1)]) == []


def test_sleep_during_a_pending_send_or_recv_is_not_a_wait_for_peers(torch: Torch):
    torch.replay(OLDER, "send-recv", WAITER)
    torch.block_in("train", "sleep")
    sample = torch.sample()
    assert (sample.awaited, sample.gaps) == (Awaited.UNKNOWN, [Gap.TRANSFERS])


@pytest.mark.parametrize(
    ("case", "then", "moves"), [("hung-fsdp", SLEEPER, False), ("hung-fsdp", WAITER, True), ("send-recv", WAITER, True)]
)
def test_collectives_and_point_to_point_transfers_count_as_progress(torch: Torch, case: str, then: int, moves: bool):
    torch.replay(OLDER, case, SLEEPER)
    before = torch.sample()
    torch.replay(OLDER, case, then)
    assert (torch.sample().counted_at > before.counted_at) == moves


def test_send_counts_as_progress_although_the_nccl_status_is_unchanged(torch: Torch):
    torch.replay(OLDER, "blocking-wait", WAITER)
    torch.sample()
    assert torch.group().send() == "sent"
    assert torch.sample(1).counted_at == torch.now


def test_recv_counts_as_progress_without_the_flight_recorder(torch: Torch, monkeypatch):
    torch.replay(OLDER, "hung-start", WAITER)
    monkeypatch.setenv("TORCH_FR_BUFFER_SIZE", "0")
    torch.sample()
    torch.group().recv()
    assert torch.sample(1).counted_at == torch.now


@pytest.mark.parametrize(
    ("new", "old", "blocks"), [(None, None, False), (None, "1", True), ("True", None, True), ("0", "1", False)]
)
def test_nccl_blocking_wait_is_detected_from_the_new_or_old_variable(torch: Torch, monkeypatch, new, old, blocks: bool):
    for name, value in (("TORCH_NCCL_BLOCKING_WAIT", new), ("NCCL_BLOCKING_WAIT", old)):
        if value:
            monkeypatch.setenv(name, value)
    assert (Gap.BLOCKING_WAIT in torch.sample().gaps) == blocks
    assert not collectives.waits_blocking([Counter("0", "gloo", 7)])


def test_cuda_graph_replay_counts_as_progress(torch: Torch):
    assert torch.sample().gaps == []
    for _ in range(3):
        assert torch.graph().replay() == "replayed"
        assert torch.sample(1).counted_at == torch.now
    sample = torch.sample(10)
    assert (sample.counted_at < torch.now - 5, sample.gaps) == (True, [Gap.CUDA_GRAPHS])


@pytest.mark.parametrize(
    ("case", "call", "is_blocked"),
    [
        ("hung-fsdp", "item", True),
        ("hung-start", "item", True),
        ("hung-fsdp", "sleep", False),
        ("send-recv", "item", False),
    ],
)
def test_worker_counts_as_blocked_only_if_its_call_certainly_waits_for_peers(
    torch: Torch, case: str, call: str, is_blocked: bool
):
    torch.replay(OLDER, case, WAITER)
    torch.block_in("train", call)
    assert torch.sample().is_blocked == is_blocked


def test_failed_stack_analysis_counts_as_activity_and_keeps_collective_counts(torch: Torch, monkeypatch):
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
