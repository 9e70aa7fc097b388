"""Compares the members of a round with each other, and with the last round. It only warns.

Unequal nodes and a mended script can be healthy. Members of an older release are left out.

A *topic* is one thing that is compared, such as the version of torch. Its *samples* are a few of the values that the
members have, each with the host of one such member.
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

# The topics:
ADDRESS = "address"
WORKERS = "workers"
WORLD = "world"
TORCH = "torch"
SCRIPT = "script "
"""The name of the file follows: nodes may run different programs on purpose."""

LAST = "last "
"""Before a topic: what its values were in the last round."""


class Comparison:
    """The part of one launcher in the comparison. ``workers`` is the number of its workers."""

    def __init__(self, handler: DynamicRendezvousHandler, script: Script, workers: int) -> None:
        self._handler = handler
        self._script = script
        self._workers = workers
        self._samples: Samples = {}
        """Those of the round that this node has arrived in last."""
        self._last_samples: Samples = {}
        """Those of the last round in which its workers have started. Each topic begins with ``LAST``."""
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
        """The workers have started, ``world`` of them in all. Warn once of each difference."""
        # The only member of a round exchanges no samples.
        samples = self._samples if nodes > 1 else self._own_samples()
        current = {topic: values for topic, values in samples.items() if not topic.startswith(LAST)}

        # With a range of nodes, the script expects the world size to change.
        settings = self._handler.settings
        if settings.min_nodes == settings.max_nodes:
            current[WORLD] = {str(world): ""}

        for difference, reason in _find_differences(current, samples, self._handler.round):
            if difference not in self._reported:
                self._reported.add(difference)
                self._handler.report_event(JobDiffers, rank=node_rank, reason=visible(reason))

        self._last_samples = {LAST + topic: values for topic, values in current.items() if topic != ADDRESS}

    def _own_samples(self) -> Samples:
        """Return this node's values. Those of the last round go with them, because a new member lacks these."""
        host = self._handler.local_addr
        own = {ADDRESS: host, WORKERS: str(self._workers), TORCH: str(torch.__version__)}
        if self._script.checksum:
            own[SCRIPT + self._script.name] = self._script.checksum

        samples = {topic: {value: host} for topic, value in own.items()}
        return samples | self._last_samples


def reread_script(script: Script, event: Event) -> None:
    """Take an event of the node. A spare may have waited for hours since it joined."""
    if isinstance(event, NodeJoining | RankAssigned):
        script.read_again()


def _find_differences(current: Samples, samples: Samples, round_number: int) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield a key and a sentence for each difference. The same difference has the same key in each round.

    ``current`` has the topics of this round, and ``samples`` also has those of the last one.
    """
    for topic, values in current.items():
        # Addresses always differ, and unequal nodes can be healthy. These topics are sampled for other uses.
        if topic in (ADDRESS, WORKERS):
            continue

        # A value that disappears is no change: somebody has repaired a stale copy.
        last_values = samples.get(LAST + topic, {})
        has_new_value = bool(last_values) and any(value not in last_values for value in values)
        differs_between_nodes = len(values) > 1
        if not (has_new_value or differs_between_nodes):
            continue

        subject = "the version of torch" if topic == TORCH else f"the {topic}"
        if topic == WORLD:
            reason = (
                f"The world size of round {round_number} is {min(values)}, but was {min(last_values)}, although the "
                "number of nodes is fixed. That may change the global batch. Nodes have "
                f"{_describe_workers(current, WORKERS)}, and had {_describe_workers(samples, LAST + WORKERS)}"
            )
        elif differs_between_nodes:
            reason = f"In round {round_number}, {subject} differs between the nodes: {_describe_values(values)}"
        else:
            reason = f"In round {round_number}, {subject} has changed: it is {min(values)}, and was {min(last_values)}"
        if topic.startswith(SCRIPT):
            reason += ". These are checksums of the file"

        key = (topic, *sorted(values))
        yield key, reason


def _describe_values(values: Mapping[str, str]) -> str:
    return ", ".join(f"{value} on {host}" for value, host in values.items())


def _describe_workers(samples: Samples, topic: str) -> str:
    counts = (f"{number} (as {host})" for number, host in samples.get(topic, {}).items())
    return f"{' or '.join(counts)} workers"
