"""What a checkpoint file says about itself."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from rdzv_training.trainers.file_formats import has_only_weights, is_cut_short, read_step
from tests.training.trainers.saved_files import COMPLETE, archive, archive_of_step, safetensors


@pytest.mark.parametrize("protocol", [2, 5])
@pytest.mark.parametrize("step", [0, 10, 255, 256, 65_535, 65_536, 2**31 - 1])
def test_the_step_is_read_from_the_start_of_a_file(tmp_path, step, protocol):
    (tmp_path / "a.ckpt").write_bytes(archive_of_step(step, protocol))
    assert read_step(tmp_path / "a.ckpt") == step


@pytest.mark.parametrize(("name", "whole"), [("a.pt", archive(COMPLETE)), ("a.safetensors", safetensors())])
def test_a_file_is_cut_short_at_any_length_below_its_own(tmp_path, name, whole):
    path = tmp_path / name
    for length in range(len(whole) + 1):
        path.write_bytes(whole[:length])
        assert is_cut_short(path) == (length < len(whole)), length


@pytest.mark.parametrize(
    ("name", "data", "is_cut"),
    [
        ("zeros.pt", bytes(100), True),
        ("zeros.safetensors", bytes(100), True),
        ("zeros-at-the-end.pt", archive(COMPLETE)[:-50] + bytes(50), True),
        ("pickle.pt", b"\x80\x02 and more", False),
        ("begins-with-a-size.pt", b"P\0\0\0" + bytes(100), False),
        ("encrypted.safetensors", b"\xff" * 100, False),
        ("other-header.safetensors", (2).to_bytes(8, "little") + b"[]", False),
    ],
)
def test_zeros_count_as_cut_short_and_an_unknown_format_as_whole(tmp_path, name, data, is_cut):
    (tmp_path / name).write_bytes(data)
    assert is_cut_short(tmp_path / name) == is_cut


def test_an_archive_without_checksums_counts_as_a_whole_training(tmp_path):
    (tmp_path / "a.ckpt").write_bytes(archive(COMPLETE).replace(b"state_dict", b"other_keys"))
    assert not has_only_weights(tmp_path / "a.ckpt")


@pytest.mark.needs_torch
@pytest.mark.parametrize(
    ("keys", "is_archive", "expected"),
    [(["state_dict"], True, True), (["state_dict", "optimizer_states"], True, False), (["state_dict"], False, False)],
)
def test_a_file_of_torch_is_judged_without_its_tensors(tmp_path, keys, is_archive, expected):
    import torch

    def bytes_read() -> int:
        return int(re.search(r"rchar: (\d+)", Path("/proc/thread-self/io").read_text())[1])

    path = tmp_path / "a.ckpt"
    torch.save({key: torch.ones(100_000) for key in keys}, path, _use_new_zipfile_serialization=is_archive)

    assert not is_cut_short(path)
    assert has_only_weights(path) == expected

    before = bytes_read()  # after the imports that the first call may make
    is_cut_short(path)
    has_only_weights(path)
    assert bytes_read() - before < 2_000
