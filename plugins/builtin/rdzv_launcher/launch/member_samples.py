"""What the members of a round find out about each other while they arrive: a few samples for each topic.

All samples are one value in the store of the round. It soon has each common value, and then a member needs one call to
offer its own, and one to read them. So the cost for a member does not grow with the size of the job.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, TypeAlias

import msgspec

KEY = "rdzv/samples"

MOST_TOPICS, MOST_VALUES = 16, 4

Samples: TypeAlias = dict[str, dict[str, str]]
"""By topic: some values, each with the host of one member that has it."""


def offer_samples(store: Any, own: Samples) -> None:
    """Add those of these samples that are new, as far as there is room."""
    held = ""
    while (wanted := _merged(_read(held), own)) != _read(held):
        before = held
        held = bytes(store.compare_set(KEY, before, msgspec.json.encode(wanted).decode())).decode(errors="replace")
        if held == before:  # the store refuses it
            return


def read_samples(store: Any) -> Samples:
    """Return the samples of all members. Call it after :func:`offer_samples`."""
    return _read(bytes(store.get(KEY)).decode(errors="replace"))


def _merged(samples: Samples, own: Samples) -> Samples:
    for topic, own_values in own.items():
        if topic not in samples and len(samples) >= MOST_TOPICS:
            continue
        values = samples.setdefault(topic, {})
        for value, host in own_values.items():
            if len(values) < MOST_VALUES:
                values.setdefault(value, host)
    return samples


def _read(text: str) -> Samples:
    with suppress(msgspec.MsgspecError):
        return msgspec.json.decode(text, type=Samples)
    return {}
