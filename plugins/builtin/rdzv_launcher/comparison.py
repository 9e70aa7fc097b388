"""Compares the members of a round with each other, and with the last round. It only warns.

Unequal nodes and a mended script can be healthy. Members that give no samples are left out.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch

from rdzv_core.errors import visible
from rdzv_core.events import Event, JobDiffers, NodeJoining, RankAssigned
from rdzv_engine.for_launcher import DynamicRendezvousHandler
from rdzv_launcher.launch.member_samples import Samples, offer_samples, read_samples
from rdzv_launcher.launch.script import Script

# The names of the compared properties:
ADDRESS = "address"
WORKER_COUNT = "workers"
WORLD_SIZE = "world"
TORCH_VERSION = "torch"
SCRIPT_PREFIX = "script "
"""The name of the file follows. So only scripts of one name are compared: nodes may run different ones on purpose."""

LAST_ROUND_PREFIX = "last "
"""Before a property's name: what its values were in the last round."""


class Comparison:
    """The part of one launcher in the comparison."""

    def __init__(self, handler: DynamicRendezvousHandler, script: Script, worker_count: int) -> None:
        self._handler = handler
        self._script = script
        self._worker_count = worker_count
        self._samples: Samples = {}
        """By property, such as the version of torch: some of the members' values, in this node's latest round."""
        self._last_samples: Samples = {}
        """The same for the last round in which its workers have started. Names begin with ``LAST_ROUND_PREFIX``."""
        self._reported: set[tuple[str, ...]] = set()
        """The differences that have had their warning."""

    @property
    def addresses(self) -> list[str]:
        """Up to four different addresses of the members."""
        return [*self._samples.get(ADDRESS, ())]

    def offer(self, store: Any) -> None:
        """Write, before this member arrives."""
        self._samples = self._own_samples()
        offer_samples(store, self._samples)

    def learn(self, store: Any) -> None:
        """Read, after all have arrived."""
        self._samples = read_samples(store)

    def compare(self, node_rank: int, nodes: int, world: int) -> None:
        """Warn once of each difference in torch's version or a script, between the members or from the last round.

        With a fixed number of nodes, also warn of a new world size. Call it when the workers have started, ``world`` of
        them on all ``nodes`` together.
        """
        # The only member of a round exchanges no samples.
        samples = self._samples if nodes > 1 else self._own_samples()
        current = {name: values for name, values in samples.items() if not name.startswith(LAST_ROUND_PREFIX)}

        # The world size is compared with the last round only if the number of nodes is fixed. With a range of nodes,
        # the script expects it to change. The engine keeps out a node whose number of workers no member has, but the
        # size can still change if the members differ from each other.
        settings = self._handler.settings
        if settings.min_nodes == settings.max_nodes:
            current[WORLD_SIZE] = {str(world): ""}  # this value belongs to the whole job, so it has no host

        for difference, reason in _find_differences(current, samples, self._handler.round):
            if difference not in self._reported:
                self._reported.add(difference)
                self._handler.report_event(JobDiffers, rank=node_rank, reason=visible(reason))

        # Keep the values for the comparison in the next round. Addresses are never compared.
        self._last_samples = {LAST_ROUND_PREFIX + name: values for name, values in current.items() if name != ADDRESS}

    def _own_samples(self) -> Samples:
        """Return the values that this node gives to the comparison, as ``{property: {value: host}}``.

        The members' values from the last round go with them, because a new member lacks these.
        """
        host = self._handler.local_addr
        own = {ADDRESS: host, WORKER_COUNT: str(self._worker_count), TORCH_VERSION: str(torch.__version__)}
        if self._script.checksum:
            own[SCRIPT_PREFIX + self._script.name] = self._script.checksum

        samples = {property_name: {value: host} for property_name, value in own.items()}
        return samples | self._last_samples


def reread_script(script: Script, event: Event) -> None:
    """Read the script when the node joins, and again when it gets a rank: it may have waited for hours in between."""
    if isinstance(event, NodeJoining | RankAssigned):
        script.read_again()


def _find_differences(current: Samples, samples: Samples, round_number: int) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield a key and a warning for each property that differs between nodes or has changed.

    ``ADDRESS`` and ``WORKER_COUNT`` are skipped. ``current`` has this round's values, and ``samples`` also the last
    round's. The same difference has the same key in each round.
    """
    for property_name, values in current.items():
        # Neither is worth a warning: addresses always differ, and nodes may have different numbers of workers.
        # The addresses are sampled for gloo, and the numbers of workers to explain a change of the world size.
        if property_name in (ADDRESS, WORKER_COUNT):
            continue

        # Only a new value is a change. A value merely disappears when somebody updates a node that was out of date.
        last_values = samples.get(LAST_ROUND_PREFIX + property_name, {})
        new_values = [value for value in values if value not in last_values]
        has_new_value = bool(last_values) and bool(new_values)  # without a last round, nothing has changed
        differs_between_nodes = len(values) > 1
        if not (has_new_value or differs_between_nodes):
            continue

        key = (property_name, *sorted(values))
        if property_name == WORLD_SIZE:
            yield key, _describe_new_world_size(current, samples, round_number)
        else:
            yield key, _describe_difference(property_name, values, last_values, round_number)


def _describe_new_world_size(current: Samples, samples: Samples, round_number: int) -> str:
    """Say that the world size has changed since the last round, and how many workers the nodes have and had.

    Both arguments are ``{property: {value: host}}``. The last round's names begin with ``LAST_ROUND_PREFIX``.
    """
    # A round has only one world size, so min() just takes that value.
    world = min(current[WORLD_SIZE])
    last_world = min(samples.get(LAST_ROUND_PREFIX + WORLD_SIZE, {}))
    return (
        f"The world size of round {round_number} is {world}, but was {last_world}, although the "
        "number of nodes is fixed. That may change the global batch. Nodes have "
        f"{_describe_workers(current, WORKER_COUNT)}, "
        f"and had {_describe_workers(samples, LAST_ROUND_PREFIX + WORKER_COUNT)}"
    )


def _describe_difference(
    property_name: str, values: Mapping[str, str], last_values: Mapping[str, str], round_number: int
) -> str:
    """Say that the nodes have several ``values``, or that their one value is new."""
    subject = "the version of torch" if property_name == TORCH_VERSION else f"the {property_name}"
    if len(values) > 1:
        text = f"In round {round_number}, {subject} differs between the nodes: {_describe_values(values)}"
    else:
        # The last round may have had several values. min() makes all members name the same one.
        text = f"In round {round_number}, {subject} has changed: it is {min(values)}, and was {min(last_values)}"

    if property_name.startswith(SCRIPT_PREFIX):
        text += ". These are checksums of the file"
    return text


def _describe_values(values: Mapping[str, str]) -> str:
    return ", ".join(f"{value} on {host}" for value, host in values.items())


def _describe_workers(samples: Samples, property_name: str) -> str:
    counts = (f"{number} (as {host})" for number, host in samples.get(property_name, {}).items())
    return f"{' or '.join(counts)} workers"
