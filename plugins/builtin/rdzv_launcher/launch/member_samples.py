"""Lets the members of a round compare properties, such as their versions of torch, while they arrive at its store.

A *sample* is one value of a property, with the host of a member that has it.

All samples are one value in the store of the round. It soon has each common value, and then a member needs one call to
offer its own, and one to read them. So the cost for a member does not grow with the size of the job.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import msgspec

KEY = "rdzv/samples"

# These limits keep the value small, however many members differ.
MOST_PROPERTIES = 16
MOST_VALUES = 4

type Samples = dict[str, dict[str, str]]
"""By property: some values, each with the host of one member that has it."""


def offer_samples(store: Any, own: Samples) -> None:
    """Add this member's values to the store, if they are new and fit within ``MOST_PROPERTIES`` and ``MOST_VALUES``."""
    # compare_set returns what the key holds afterwards: our value if it was written, or else the value of another
    # member. The next pass checks that value in either case. The first pass assumes that the key is empty.
    stored = ""
    while True:
        known = _decode(stored)
        wanted = _merged(known, own)
        if wanted == known:  # the store has all of our samples that fit
            return

        expected = stored
        encoded = msgspec.json.encode(wanted).decode()
        answer = store.compare_set(KEY, expected, encoded)
        stored = bytes(answer).decode(errors="replace")

        # If the key still has the value that we expected, the store has refused the write. Another try would not help.
        was_refused = stored == expected
        if was_refused:
            return


def read_samples(store: Any) -> Samples:
    """Return the samples of all members. Call it after :func:`offer_samples`."""
    return _decode(bytes(store.get(KEY)).decode(errors="replace"))


def _merged(known: Samples, own: Samples) -> Samples:
    """Return a copy of ``known`` with ``own`` added, as far as there is room.

    Both have the form ``{property: {value: host}}``. A value keeps its first host.
    """
    samples = {property_name: dict(values) for property_name, values in known.items()}
    for property_name, own_values in own.items():
        if property_name not in samples and len(samples) >= MOST_PROPERTIES:
            continue
        values = samples.setdefault(property_name, {})
        for value, host in own_values.items():
            if len(values) < MOST_VALUES:
                values.setdefault(value, host)
    return samples


def _decode(text: str) -> Samples:
    """Return no samples for a text that is empty or damaged."""
    with suppress(msgspec.MsgspecError):
        return msgspec.json.decode(text, type=Samples)
    return {}
