"""What each ``ServerStore`` does. The tests of a plugin inherit :class:`ServerStoreLaws`."""

from __future__ import annotations

import gc
import pickle
import time
from datetime import timedelta

import pytest
from rdzv_testing.conformance import Waiting, together

SHORT, LONG = timedelta(seconds=0.3), timedelta(seconds=60)


class ServerStoreLaws:
    """Needs the fixture ``make_store``. Each call of it returns another client of the same keys."""

    @pytest.fixture
    def dist(self):
        """Imported late: without torch, these tests are left out."""
        import torch.distributed

        return torch.distributed

    @pytest.fixture
    def store(self, make_store):
        store = make_store()
        store.set_timeout(LONG)
        return store

    @pytest.mark.parametrize("call", [lambda s: s.get("never"), lambda s: s.wait(["there", "never"], SHORT)])
    def test_a_wait_ends_at_its_timeout_and_names_what_is_missing(self, store, dist, call):
        store.set("there", "x")
        store.set_timeout(SHORT)
        began = time.monotonic()
        with pytest.raises(dist.DistStoreError, match=r"\('never'\)"):
            call(store)
        assert time.monotonic() - began > 0.25

    def test_a_key_wakes_waiting_threads(self, store, make_store):
        other = make_store()
        getting, waiting = Waiting(lambda: store.get("k")), Waiting(lambda: store.wait(["k", "l"]))
        assert getting.blocks()
        other.set("k", "v")
        assert getting.result() == b"v"
        assert waiting.blocks()
        other.add("l", 1)
        waiting.result()

    def test_a_waiting_thread_holds_up_no_other(self, store):
        waiting = Waiting(lambda: store.get("late"))
        assert waiting.blocks()
        store.set("k", "v")
        assert store.get("k") == b"v"
        assert waiting.blocks(0)
        store.set("late", "w")
        assert waiting.result() == b"w"

    def test_closing_wakes_waiting_threads(self, store, dist):
        waiting = Waiting(lambda: store.get("never"))
        assert waiting.blocks()
        store.close()
        with pytest.raises(dist.DistNetworkError, match="closed"):
            waiting.result()

    def test_adds_of_many_threads_all_count(self, store):
        totals = together([lambda: [store.add("n", 1) for _ in range(10)]] * 4)
        assert sorted(n for total in totals for n in total) == list(range(1, 41))

    def test_adding_to_a_text_is_torchs_error(self, store, dist):
        store.set("k", "text")
        with pytest.raises(dist.DistStoreError, match="is not a number"):
            store.add("k", 1)

    def test_compare_set_has_one_winner(self, store):
        assert len(set(together([lambda n=n: store.compare_set("k", "", f"rank {n}") for n in range(8)]))) == 1

    def test_a_queue_hands_each_value_to_one_client(self, store, make_store):
        takers = [Waiting(lambda: make_store().queue_pop("q")) for _ in range(4)]
        assert takers[0].blocks()
        for n in range(4):
            store.queue_push("q", str(n))
        assert sorted(taker.result() for taker in takers) == [b"0", b"1", b"2", b"3"]
        assert store.queue_len("q") == 0

    def test_a_queue_is_no_value(self, store, dist):
        store.queue_push("q", "value")
        store.wait(["q"])
        store.set_timeout(SHORT)
        for call in (lambda: store.get("q"), lambda: store.queue_pop("empty")):
            with pytest.raises(dist.DistStoreError, match=r"nobody has set: 1 of 1"):
                call()

    def test_each_start_gets_an_empty_store_also_after_one_that_failed(self, make_store, dist):
        def start(rank):
            return make_store().fresh(rank, 3).add("ranks", 1)

        for rank in range(3):
            (hasty := make_store()).set_timeout(SHORT)
            with pytest.raises(dist.DistStoreError):
                hasty.fresh(rank, 3)
            assert sorted(together([lambda rank=rank: start(rank) for rank in range(3)])) == [1, 2, 3]

    def test_a_clone_shares_the_keys_and_lives_without_a_reference(self, store, dist):
        prefixed = dist.PrefixStore("p", store.clone())
        gc.collect()
        prefixed.set("k", "v")
        assert store.get("p/k") == b"v"

    def test_it_refuses_to_be_pickled(self, store):
        with pytest.raises(TypeError, match=f"{type(store).__name__} holds connections and cannot be pickled"):
            pickle.dumps(store)
