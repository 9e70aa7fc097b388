"""The value that a level-1 backend stores."""

from __future__ import annotations

from rdzv_core.kit.register_coordination.value import _with_present_keys


def test_only_the_keys_in_a_value_of_0_1_0_are_renamed():
    stored = rb'{"id":"beat","beat":"\"said\":","said":1,"graves":[]}'
    assert _with_present_keys(stored) == rb'{"id":"beat","renewed":"\"said\":","changed":1,"tombstones":[]}'
