"""What the members of a round find out about each other while they arrive: a few samples for each topic.

All samples are one value in the store of the round. It soon has each common value, and then a member needs one call to
offer its own, and one to read them. So the cost for a member does not grow with the size of the job.

A *topic* is one thing that the members compare, such as the version of torch.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, TypeAlias

import msgspec

KEY = "rdzv/samples"

# These limits keep the value small, however many members differ.
MOST_TOPICS = 16
MOST_VALUES = 4

Samples: TypeAlias = dict[str, dict[str, str]]
"""By topic: some values, each with the host of one member that has it."""


def offer_samples(store: Any, own: Samples) -> None:
    """Add those of these samples that are new, as far as there is room."""
    # The first try assumes an empty key. If that is wrong, compare_set returns what the key holds.
    stored = ""
    while True:
        wanted = _merge(_decode(stored), own)
        if wanted == _decode(stored):
            return

        expected = stored
        answer = store.compare_set(KEY, expected, msgspec.json.encode(wanted).decode())
        stored = bytes(answer).decode(errors="replace")
        if stored == expected:  # the store refuses it, so another try would not help
            return


def read_samples(store: Any) -> Samples:
    """Return the samples of all members. Call it after :func:`offer_samples`."""
    return _decode(bytes(store.get(KEY)).decode(errors="replace"))


def _merge(samples: Samples, own: Samples) -> Samples:
    """Add ``own`` to ``samples`` as far as there is room, and return these. A value keeps its first host."""
    for topic, own_values in own.items():
        if topic not in samples and len(samples) >= MOST_TOPICS:
            continue
        values = samples.setdefault(topic, {})
        for value, host in own_values.items():
            if len(values) < MOST_VALUES:
                values.setdefault(value, host)
    return samples


def _decode(text: str) -> Samples:
    """Return no samples for a text that is empty or damaged."""
    with suppress(msgspec.MsgspecError):
        return msgspec.json.decode(text, type=Samples)
    return {}
