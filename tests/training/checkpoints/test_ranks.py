"""The numbers in a checkpoint's name reach all ranks, on each kind of device."""

from __future__ import annotations

from array import array

import pytest

from rdzv_training.checkpoints.ranks import Ranks

NUMBERS = [1, 0, 120, 1798919062123456, 2**63 - 1]


class ImitatedRanks(Ranks):
    """One rank of a job. ``all_reduce`` stands for the device and the other ranks."""

    def __init__(self, rank, device, all_reduce):
        self.rank = rank
        self._device = device
        self._all_reduce_max = all_reduce


@pytest.mark.parametrize(("device", "runtime"), [("hpu", ""), ("neuron", ""), ("xla", "NEURON")])
def test_broadcast_is_exact_on_a_device_that_reduces_as_float32(monkeypatch, device, runtime):
    monkeypatch.setenv("PJRT_DEVICE", runtime)
    sent = []

    def all_reduce(numbers):
        sent.append(array("f", numbers))
        return [int(max(column)) for column in zip(*sent, strict=True)]

    assert ImitatedRanks(0, device, all_reduce).broadcast(*NUMBERS) == NUMBERS
    assert ImitatedRanks(1, device, all_reduce).broadcast(*reversed(NUMBERS)) == NUMBERS


@pytest.mark.parametrize(("device", "runtime"), [("xla", "TPU"), ("xpu", ""), ("cuda", ""), ("cpu", "NEURON")])
def test_broadcast_receives_the_whole_numbers_of_0_1_24_on_other_devices(monkeypatch, device, runtime):
    monkeypatch.setenv("PJRT_DEVICE", runtime)

    def all_reduce(numbers):
        return [max(pair) for pair in zip(numbers, NUMBERS, strict=True)]

    assert ImitatedRanks(1, device, all_reduce).broadcast(*reversed(NUMBERS)) == NUMBERS
