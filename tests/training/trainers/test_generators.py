"""The random generators of a process survive a checkpoint, and rank 0 gathers exactly those of the current save."""

from __future__ import annotations

import io
import os
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
import torch
import torch.distributed as dist

from rdzv_training.state.generators import read_generators, set_generators
from rdzv_training.trainers import exchange
from rdzv_training.trainers.exchange import Exchange

CPU = torch.device("cpu")


@pytest.fixture(autouse=True)
def _keep_the_generators_of_pytest():
    bit_generator, state = np.random.get_bit_generator(), read_generators(CPU)
    yield
    np.random.set_bit_generator(bit_generator)
    set_generators(state, CPU)


def draw():
    """Each normal distribution computes two numbers, and keeps the second one in its state."""
    return random.gauss(0, 1), np.random.randn(), torch.randn(1).item(), torch.randn(1, dtype=torch.float64).item()


def save(value):
    file = io.BytesIO()
    torch.save(value, file)
    return file.getvalue()


@pytest.mark.parametrize("bit_generator", ["MT19937", "PCG64", "Philox", "SFC64"])
def test_the_same_numbers_follow_a_restored_state(bit_generator):
    np.random.set_bit_generator(getattr(np.random, bit_generator)(1))
    draw()
    checkpoint = save(read_generators(CPU))
    expected = [draw() for _ in range(3)]

    set_generators(torch.load(io.BytesIO(checkpoint), weights_only=True), CPU)

    assert [draw() for _ in range(3)] == expected
    assert len(checkpoint) < 18_000


def test_reading_draws_no_number():
    state = read_generators(CPU)
    set_generators(state, CPU)
    expected = draw()

    set_generators(state, CPU)
    assert read_generators(CPU) == state
    assert draw() == expected


def test_only_one_of_the_two_processes_has_numpy(monkeypatch):
    with_numpy = read_generators(CPU)
    with monkeypatch.context() as patch:
        patch.delitem(sys.modules, "numpy")
        without_numpy = read_generators(CPU)
        expected = random.random()
        set_generators(with_numpy, CPU)
        assert random.random() == expected
        assert "numpy" not in sys.modules

    set_generators(without_numpy, CPU)
    assert random.random() == expected


def test_only_the_generator_of_the_given_gpu_is_read_and_set(monkeypatch):
    gpu, calls = torch.device("cuda", 3), []
    monkeypatch.setattr(torch.cuda, "get_rng_state", lambda device: torch.tensor([device.index], dtype=torch.uint8))
    monkeypatch.setattr(torch.cuda, "set_rng_state", lambda state, device: calls.append((state.tolist(), device)))

    set_generators(read_generators(gpu), CPU)
    set_generators(read_generators(CPU), gpu)
    set_generators(read_generators(gpu), torch.device("cuda", 1))

    assert calls == [([3], torch.device("cuda", 1))]


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setattr(exchange, "_WAIT", 0.05)
    monkeypatch.setattr(exchange, "_SHORT_WAIT", 0.0)
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    return dist.PrefixStore("job", dist.TCPStore("127.0.0.1", 0, is_master=True, timeout=timedelta(seconds=30)))


def start(store, world_size=3):
    return [Exchange(store, "generators", rank, world_size) for rank in range(world_size)]


def save_on_all(ranks, step, text="now"):
    for rank, other in enumerate(ranks[1:], 1):
        assert other.gather(f"{text} {rank}", step) is None
    return ranks[0].gather(f"{text} 0", step)


NOW = ["now 0", "now 1", "now 2"]


def test_a_single_rank_needs_no_store():
    assert Exchange(None, "generators", 0, 1).gather("mine", 5) == ["mine"]


def test_each_save_gets_its_own_texts_and_the_store_does_not_grow(store, caplog):
    ranks = start(store)
    keys = store.num_keys()

    for number, step in enumerate([0, 5, 5, 5, 6, 5]):
        assert save_on_all(ranks, step, number) == [f"{number} {rank}" for rank in range(3)]

    assert store.num_keys() == keys
    assert caplog.messages == []


@pytest.mark.parametrize("size", [2**22 - 1, 2**22, 2**22 + 1, 3 * 2**22])
def test_a_text_may_exceed_the_limit_of_the_store(store, size):
    ranks, text = start(store, 2), os.urandom(size).hex()[:size]
    keys = store.num_keys()

    ranks[1].gather(text, 5)

    assert ranks[0].gather("mine", 5) == ["mine", text]
    assert store.num_keys() == keys


def test_rank_0_waits_for_slow_parts_and_takes_none_of_an_earlier_save(store, monkeypatch):
    class SlowStore:
        """Lets rank 0 find the label before the parts are there."""

        def __getattr__(self, name):
            return getattr(own_connection, name)

        def set(self, key, value):
            own_connection.set(key, value)
            if b"first" in value:
                gathering.append(pool.submit(first.gather, "mine", 6))
                assert not wait(gathering, timeout=0.2).done

    own_connection = dist.PrefixStore("job", dist.TCPStore("127.0.0.1", store.underlying_store.port))
    first, second = Exchange(store, "generators", 0, 2), Exchange(SlowStore(), "generators", 1, 2)
    monkeypatch.setattr(exchange, "_PART_BYTES", 5)
    assert first.gather("mine", 5) is None
    second.gather("late, stale", 5)

    gathering = []
    with ThreadPoolExecutor() as pool:
        second.gather("first, fresh", 6)

    assert gathering[0].result() == ["mine", "first, fresh"]


def test_equal_texts_are_pickled_once(store):
    ranks, state = start(store, 20), read_generators(CPU)
    for other in ranks[1:]:
        other.gather(state, 5)

    texts = ranks[0].gather(state, 5)

    assert texts == [state] * 20
    assert len(save(texts)) < 2 * len(state)


def test_rank_0_waits_for_a_slower_rank_also_after_a_failure(store, monkeypatch):
    ranks = start(store, 2)
    monkeypatch.setattr(exchange, "_SHORT_WAIT", 30.0)
    assert ranks[0].gather("alone", 4) is None

    send_in_the_pause = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: ranks[1].gather("slow", 5))
    monkeypatch.setattr(exchange, "time", send_in_the_pause)

    assert ranks[0].gather("fast", 5) == ["fast", "slow"]


@pytest.mark.parametrize("next_step", [5, 6])
def test_a_late_text_is_not_taken_for_the_next_save(store, next_step):
    ranks = start(store, 2)
    assert ranks[0].gather("first", 5) is None
    ranks[1].gather("late", 5)

    assert ranks[0].gather("second", next_step) is None


def test_a_late_rank_is_in_time_for_the_next_save_of_that_step(store):
    ranks = start(store)
    ranks[1].gather("first", 5)
    assert ranks[0].gather("first", 5) is None
    ranks[2].gather("late", 5)

    assert save_on_all(ranks, 5) == NOW


@pytest.mark.parametrize("sends_after_the_restart", [False, True])
def test_a_text_of_an_earlier_round_or_training_is_not_taken(store, sends_after_the_restart):
    earlier = start(store, 2)
    if not sends_after_the_restart:
        earlier[1].gather("earlier", 5)
    ranks = start(store, 2)
    if sends_after_the_restart:
        earlier[1].gather("earlier", 5)

    assert ranks[0].gather("now", 5) is None


def test_a_round_may_have_other_ranks_than_the_last(store):
    save_on_all(start(store, 2), 5, "earlier")
    assert save_on_all(start(store, 3), 5) == NOW


def test_saves_on_rank_0_alone_warn_once_and_wait_long_only_after_a_success(store, monkeypatch, caplog):
    class Clock:
        now = 0.0

        def monotonic(self):
            return self.now

        def sleep(self, _):
            self.now += 1

    def time_a_save_alone(step):
        began = clock.now
        assert ranks[0].gather("alone", step) is None
        return clock.now - began

    clock = Clock()
    monkeypatch.setattr(exchange, "time", clock)
    monkeypatch.setattr(exchange, "_WAIT", 10.0)
    monkeypatch.setattr(exchange, "_SHORT_WAIT", 1.0)
    ranks = start(store)

    assert [time_a_save_alone(1), time_a_save_alone(2)] == [10, 1]
    assert save_on_all(ranks, 3) == NOW
    assert time_a_save_alone(4) == 10
    [warning] = caplog.messages
    assert "step 1 " in warning
    assert "rank 1 has not sent its own in 10 s" in warning


def test_with_a_barrier_a_slow_rank_is_awaited_and_a_dead_one_fails_the_save(store):
    first, second = start(store, 2)
    assert first.gather("fast", 5, barrier=lambda: second.gather("slow", 5)) == ["fast", "slow"]

    with pytest.raises(RuntimeError, match="closed by peer"):
        first.gather("alone", 6, barrier=Mock(side_effect=RuntimeError("Connection closed by peer")))


def test_a_save_goes_on_without_the_store(caplog, monkeypatch):
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    server = dist.TCPStore("127.0.0.1", 0, is_master=True)
    ranks = start(dist.TCPStore("127.0.0.1", server.port, timeout=timedelta(seconds=5)))
    del server

    assert save_on_all(ranks, 5) is None
    [warning] = caplog.messages
    assert "torch's store has failed" in warning


@pytest.mark.before_release
def test_ten_thousand_ranks_fit_through_the_store(store):
    ranks = start(store, 10_000)
    text = os.urandom(len(read_generators(CPU)) // 2).hex()

    assert save_on_all(ranks, 5, text) == [f"{text} {rank}" for rank in range(10_000)]
