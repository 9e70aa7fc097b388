"""Forked ranks on gloo: shards, state that differs by rank, and another world size. ``scenes`` has the scripts."""

from __future__ import annotations

import os
import pickle
import random
import signal
import tempfile
from functools import partial
from pathlib import Path

import pytest
import torch
from rdzv_testing.conformance import eventually
from torch.distributed.checkpoint import FileSystemReader
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from rdzv_core.worker.checkpoints import find_latest
from tests.jobs.fork_server import ForkServer
from tests.tiers import before_release
from tests.training.plain import scenes
from tests.training.plain.starts import expect_same

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("plain ranks"), pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def forks():
    modules = [scenes.__name__, "rdzv_training.plain.loop", "rdzv_training.plain.shards"]
    with ForkServer(modules, [Path(__file__).parents[3]]) as server:
        yield server


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "checkpoints"


@pytest.fixture
def play(forks, folder, tmp_path):
    """Call a scene on so many ranks, and return the result of each."""

    def play(world, scene, **arguments):
        home = Path(tempfile.mkdtemp(dir=tmp_path))
        (home / "scene").write_bytes(pickle.dumps(partial(scene, folder, **arguments)))
        variables = {**os.environ, "GLOO_SOCKET_IFNAME": "lo"}
        ranks = [
            forks.start([str(home), str(rank), str(world)], variables, home / f"log-{rank}", scenes.__file__)
            for rank in range(world)
        ]

        def have_ended():
            statuses = [rank.poll() for rank in ranks]
            return any(statuses) or None not in statuses

        try:
            eventually("the end of the ranks", have_ended, within=300, every=0.05)
        finally:
            for rank in ranks:
                rank.send_signal(signal.SIGKILL)
        logs = "\n".join(log.read_text() for log in home.glob("log-*"))
        assert not any(rank.wait(30) for rank in ranks), logs
        assert "torch.distributed is disabled" not in logs, "that warning of a load would mislead"
        return [pickle.loads((home / f"result-{rank}").read_bytes()) for rank in range(world)]

    return play


def test_a_ranks_own_moments_are_loaded_again_after_the_top_of_the_epoch_has_changed_them(play):
    play(2, partial(scenes.resume_exactly, scenes.train_with_own_moments), after=6)


# --- shards


@pytest.mark.parametrize(
    ("layouts", "first_world", "second_world"),
    [
        (["FSDP2"], 2, 1),
        before_release(["FSDP2", "HSDP", "TP", "FSDP2+TP"], 4, 2),
        before_release(["FSDP2", "HSDP", "TP", "FSDP2+TP"], 2, 4),
        before_release(["FSDP2"], 1, 3),
    ],
)
def test_another_world_size_loads_the_same_weights_and_moments(play, folder, layouts, first_world, second_world):
    [first, *_] = play(first_world, scenes.train_each_layout, layouts=layouts, steps=2)
    for layout in layouts:
        dcp_to_torch_save(find_latest(folder / layout), folder / "whole.pt")
        converted = scenes.copy_whole({"model": torch.load(folder / "whole.pt")["model"]})
        expect_same(converted, {path: each for path, each in first[layout][1].items() if path[0] == "model"})

    for second in play(second_world, scenes.train_each_layout, layouts=layouts, steps=3):
        for layout in layouts:
            loaded, trained = second[layout]
            expect_same(loaded, first[layout][1])
            assert trained["optimizer", "state", 0, "step"] == 3


@pytest.mark.parametrize(("layouts", "world"), [(["FSDP2"], 2), (["HSDP", "TP", "FSDP2+TP"], 4)])
@pytest.mark.before_release
def test_shards_resume_exactly(play, layouts, world):
    play(world, scenes.resume_each_layout, layouts=layouts)


@pytest.mark.parametrize("world", [2, 4])
@pytest.mark.before_release
def test_stages_with_the_same_paths_resume_and_only_equal_ones_at_another_world_size(play, folder, world):
    play(world, scenes.resume_stages)
    for name, parts in {"equal": {"model"}, "different": {"model", f"model@{world // 2}"}}.items():
        keys = FileSystemReader(find_latest(folder / name)).read_metadata().state_dict_metadata
        assert {key.removesuffix(".bias") for key in keys if key.endswith(".bias")} == parts

    for results in play(6 - world, scenes.attempt_stages):
        assert results["equal"].keys() == {("weight",), ("bias",)}
        assert f"needs {world} workers, not {6 - world}" in results["different"]


@pytest.mark.before_release
def test_a_dtensor_that_the_loop_creates_resumes_with_its_placements(play):
    play(2, scenes.resume_a_loose_shard)


@pytest.mark.before_release
def test_a_partial_sum_is_refused(play):
    for refusal in play(2, scenes.keep_a_partial_sum):
        assert "The DTensor at ['values']['total'] is a sum that the ranks have not yet added up" in refusal


# --- state that differs by rank


@pytest.mark.parametrize("kind", ["an average on rank 0", before_release("an average on rank 1")])
def test_an_object_that_only_one_rank_has_resumes(play, kind):
    play(2, scenes.resume_replicas, kind=kind)


@pytest.mark.before_release
def test_ddp_resumes_and_another_world_size_takes_the_buffers_of_rank_0(play, folder):
    play(2, scenes.resume_replicas, kind="DDP")
    [(weights, _)] = play(1, scenes.attempt_replicas, kind="DDP")
    expect_same(weights, torch.load(find_latest(folder) / "model.pt"))


@pytest.mark.before_release
def test_moments_that_differ_by_rank_resume_but_not_at_another_world_size(play):
    play(2, scenes.resume_replicas, kind="ZeRO")
    [refusal] = play(1, scenes.attempt_replicas, kind="ZeRO")
    assert "needs 2 workers, not 1, because its ranks have different parameters, optimizer states" in refusal


def test_an_equal_tensor_is_stored_once_and_a_permutation_by_each_rank(play, folder):
    play(2, scenes.save_equal_and_own_tensors)
    sizes = {file.name: round(file.stat().st_size / 1e5) for file in find_latest(folder).glob("*.pt")}
    assert sizes == {"values.pt": 18, "rank-1.pt": 8, "rank-0.pt": 0, "_extras.pt": 0}


def test_at_another_world_size_equal_generators_go_on_and_the_others_get_new_seeds(play):
    before = play(2, scenes.draw_numbers, steps=1)
    after = play(3, scenes.draw_numbers, steps=2)

    equal = random.Random(0)
    assert [draws["equal"] for draws in before + after] == [equal.random()] * 2 + [equal.random()] * 3
    for name in ("own", "global"):
        assert len({draws[name] for draws in before + after}) == 5
    assert [draws["rank"] for draws in after] == [0, 0, 0]


@pytest.mark.before_release
def test_another_world_size_takes_each_remaining_sample_once(play):
    taken = play(2, scenes.take_samples, notice_in=3) + play(3, scenes.take_samples)
    assert sorted(sample for samples in taken for sample in samples) == list(range(24))


# --- what needs a process of its own


def test_an_evaluation_with_persistent_workers_in_each_step_is_not_refused(play):
    assert play(1, scenes.evaluate_with_persistent_workers) == [[4, 4, 1, 2]]


@pytest.mark.before_release
def test_a_loader_whose_workers_have_started_before_the_loop_resumes(play):
    play(1, scenes.resume_after_a_look_at_persistent_workers)


@pytest.mark.parametrize("compiles", ["step", "model"])
@pytest.mark.before_release
def test_a_compiled_script_resumes_between_two_steps_of_its_optimizer(play, compiles):
    [graph_count] = play(1, scenes.resume_compiled, compiles=compiles)
    assert graph_count > 0
