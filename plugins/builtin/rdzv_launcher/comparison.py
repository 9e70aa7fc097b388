"""Compares the members of a round with each other, and with the last round. It only warns.

Unequal nodes and a mended script can be healthy. Members of an older release are left out.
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

ADDRESS, WORKERS, WORLD, TORCH, SCRIPT = "address", "workers", "world", "torch", "script "
"""The topics. The last one is followed by the name of the file: nodes may run different programs on purpose."""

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
        self._last: Samples = {}
        """Those of the last round in which its workers have started."""
        self._told: set[tuple[str, ...]] = set()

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
        samples = self._samples if nodes > 1 else self._own_samples()
        now = {topic: values for topic, values in samples.items() if not topic.startswith(LAST)}
        settings = self._handler.settings
        if settings.min_nodes == settings.max_nodes:
            now[WORLD] = {str(world): ""}

        for difference, reason in _differences(now, samples, self._handler.round):
            if difference not in self._told:
                self._told.add(difference)
                self._handler.report_event(JobDiffers, rank=node_rank, reason=visible(reason))
        self._last = {LAST + topic: values for topic, values in now.items() if topic != ADDRESS}

    def _own_samples(self) -> Samples:
        host = self._handler.local_addr
        own = {ADDRESS: host, WORKERS: str(self._workers), TORCH: str(torch.__version__)}
        if self._script.checksum:
            own[SCRIPT + self._script.name] = self._script.checksum
        return {topic: {value: host} for topic, value in own.items()} | self._last


def reread_script(script: Script, event: Event) -> None:
    """Take an event of the node. A spare may have waited for hours since it joined."""
    if isinstance(event, NodeJoining | RankAssigned):
        script.read_again()


def _differences(now: Samples, samples: Samples, number: int) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield a key and a sentence for each difference. The same difference has the same key in each round."""
    for topic, values in now.items():
        before = samples.get(LAST + topic, {})
        has_changed = bool(before) and not values.keys() <= before.keys()
        if topic in (ADDRESS, WORKERS) or not (has_changed or len(values) > 1):
            continue

        what = "the version of torch" if topic == TORCH else f"the {topic}"
        if topic == WORLD:
            reason = (
                f"The world size of round {number} is {min(values)}, but was {min(before)}, although the number of "
                f"nodes is fixed. That may change the global batch. Nodes have {_count_workers(now, WORKERS)}, and had "
                f"{_count_workers(samples, LAST + WORKERS)}"
            )
        elif len(values) > 1:
            reason = f"In round {number}, {what} differs between the nodes: {_list(values)}"
        else:
            reason = f"In round {number}, {what} has changed: it is {min(values)}, and was {min(before)}"
        if topic.startswith(SCRIPT):
            reason += ". These are checksums of the file"
        yield (topic, *sorted(values)), reason


def _list(values: Mapping[str, str]) -> str:
    return ", ".join(f"{value} on {host}" for value, host in values.items())


def _count_workers(samples: Samples, topic: str) -> str:
    counts = (f"{number} (as {host})" for number, host in samples.get(topic, {}).items())
    return f"{' or '.join(counts)} workers"
