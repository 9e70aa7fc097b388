"""What the stores of plugins share, on a store that needs no server."""

from __future__ import annotations

import gc
import pickle
from datetime import timedelta

import pytest
import torch.distributed as dist

from rdzv_core.errors import RendezvousConnectionError, RendezvousStateError
from rdzv_core.kit.server_store import ServerStore, addend, key_list, value_bytes


class DictStore(ServerStore):
    """Keeps its keys in a dict."""

    def __init__(self) -> None:
        super().__init__(timedelta(seconds=7))
        self.keys: dict[str, bytes] = {}

    def __repr__(self) -> str:
        return "<DictStore>"

    def multi_set(self, keys, values):
        self.keys.update(zip(keys, map(value_bytes, values), strict=True))

    def multi_get(self, keys):
        return [self.keys[key] for key in keys]

    def delete_key(self, key):
        return self.keys.pop(key, None) is not None

    def num_keys(self):
        return len(self.keys)


def test_store_wrapped_by_torch_survives_garbage_collection():
    prefixed = dist.PrefixStore("p", DictStore())
    gc.collect()
    prefixed.set("a", "1")
    assert prefixed.get("a") == b"1"
    assert prefixed.num_keys() == 1
    assert prefixed.has_extended_api()
    assert prefixed.delete_key("a")
    assert not prefixed.delete_key("a")


def test_a_clone_has_the_same_keys_and_its_own_timeout():
    store = DictStore()
    clone = store.clone()
    assert clone.timeout == timedelta(seconds=7)
    clone.set_timeout(timedelta(seconds=1))
    clone.set("a", "1")
    assert store.get("a") == b"1"
    assert store.timeout == timedelta(seconds=7)


def test_store_cannot_be_pickled():
    with pytest.raises(TypeError, match="DictStore holds connections and cannot be pickled"):
        pickle.dumps(DictStore())


@pytest.mark.parametrize(
    ("error", "torchs"),
    [(RendezvousConnectionError, dist.DistNetworkError), (RendezvousStateError, dist.DistStoreError)],
)
def test_server_errors_are_converted_to_torch_errors(error, torchs):
    def fail():
        raise error("no answer")

    with pytest.raises(torchs, match="no answer"):
        DictStore()._asked(fail)


def test_a_timeout_names_the_first_missing_keys():
    text = str(DictStore()._timed_out([f"k{n}" for n in range(9)], 10, 0.5))
    assert "after 0.5 s" in text
    assert "9 of 10 ('k0'," in text
    assert "'k7', ...) in <DictStore>." in text


@pytest.mark.parametrize("value", ["ä", b"\xc3\xa4", bytearray(b"\xc3\xa4"), memoryview(b"\xc3\xa4")])
def test_value_bytes_accepts_str_and_bytes(value):
    assert value_bytes(value) == b"\xc3\xa4"


@pytest.mark.parametrize("value", [5, None, [65, 66], 1.5])
def test_value_bytes_rejects_other_types(value):
    with pytest.raises(TypeError, match="bytes-like object is required"):
        value_bytes(value)


@pytest.mark.parametrize("amount", [0, -(2**63), 2**63 - 1, True])
def test_addend_accepts_64_bit_integers(amount):
    assert addend(amount) == amount
    assert type(addend(amount)) is int


@pytest.mark.parametrize("amount", [2**63, -(2**63) - 1])
def test_addend_rejects_integers_beyond_64_bits(amount):
    with pytest.raises(TypeError, match=f"Cannot add {amount}: it needs more than 64 bits"):
        addend(amount)


@pytest.mark.parametrize("amount", [1.0, "1", None])
def test_addend_rejects_non_integers(amount):
    with pytest.raises(TypeError, match="cannot be interpreted as an integer"):
        addend(amount)


def test_key_list_accepts_an_iterable_but_rejects_a_string():
    assert key_list(iter(["a", "b"])) == ["a", "b"]
    with pytest.raises(TypeError, match=r"Expected a list of keys, not 'abc'; for one key write \['abc'\]\."):
        key_list("abc")
