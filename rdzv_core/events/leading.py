"""The events that only the leader reports."""

from __future__ import annotations

import logging
from dataclasses import dataclass

from rdzv_core.events.base import MANY_NODES, Event, named_nodes
from rdzv_core.text import count_nodes, some


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaderChanged(Event):
    """This node became the leader, or stopped being it."""

    level = logging.DEBUG

    leads: bool
    """Whether it is the leader now."""

    def _text(self) -> str:
        return f"This node {'leads' if self.leads else 'no longer leads'} the run"


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaderGaveWay(Event):
    """This node, the leader, reaches the store too slowly to notice lost nodes, and others are faster."""

    level = logging.WARNING
    template = (
        "{addr} lets another node lead run '{run_id}': it reaches the backend too slowly to notice lost nodes. Check "
        "the network and the load of this host"
    )

    addr: str
    """The address of this node."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundDecided(Event):
    """This node, the leader, chose the members of a new round."""

    round: int
    """The number of the round."""
    round_id: str
    """The id of the round. Unlike its number, it is never used again."""
    world: int
    """The number of members."""
    reason: str
    """The round and its size, and who was left out."""
    joined: tuple[str, ...] = ()
    """The addresses of the members that were not in the round before."""
    left: tuple[str, ...] = ()
    """The addresses of the members of the round before that are not in this one."""
    addr: str = ""
    """The address of this leader. If it is lost, the next leader may know its id only."""
    joined_ids: tuple[str, ...] = ()
    """The ids of ``joined``, in the same order."""
    keep: float = 0.0
    """Seconds that the register outlives the leader's last keep-alive."""
    idle: float = 0.0
    """Seconds since this leader first saw that the round before must end."""
    short: float = 0.0
    """The part of ``idle`` during which there were too few nodes."""
    joined_names: tuple[str, ...] = ()
    """The host names of ``joined``, in the same order; none if they would take too much room."""
    delay: str = ""
    """Where the ranks were, if the round before has ended during a delay, and no :class:`NodeFailed` says so."""
    swapped_out: str = ""
    """The address of the member that has become a spare because the rounds kept failing; empty if none has."""

    @property
    def changes(self) -> str:
        """The hosts that are new, and those that are gone, for people."""
        lists = {"new": self.joined, "gone": self.left}
        return "; ".join(f"{what}: {some(hosts, MANY_NODES)}" for what, hosts in lists.items() if hosts)

    def _text(self) -> str:
        details = "; ".join(part for part in (self.reason, self.changes) if part)
        text = f"The leader ({self.addr or self.node_id}) forms {details}"
        if self.swapped_out:
            text += f". It swaps {self.swapped_out} with a spare, because the rounds keep failing"
        return _with_delay(text, self.delay)


def _with_delay(text: str, delay: str) -> str:
    return f"{text.rstrip('.')}. Before that, {delay}" if delay else text


@dataclass(frozen=True, slots=True, kw_only=True)
class MembersLost(Event):
    """Members of the current round left, or stopped sending keep-alives."""

    level = logging.WARNING

    round: int
    """The number of the round."""
    lost: int
    """How many."""
    node_ids: tuple[str, ...] = ()
    """Their ids, as far as they are known."""
    hosts: tuple[str, ...] = ()
    """Their addresses; the id of one whose address this leader does not know."""
    silent: float = 0.0
    """Seconds for which they had sent no keep-alive; 0 if one of them has left, or was found dead sooner."""

    def _text(self) -> str:
        lost = named_nodes(self.lost, self.hosts)
        return f"Round {self.round} lost {lost}"


@dataclass(frozen=True, slots=True, kw_only=True)
class NodesWaiting(Event):
    """The current round restarts, so that waiting nodes can join the next one."""

    level = logging.DEBUG  # its members log RoundDisturbed

    round: int
    """The number of the round."""
    waiting: int
    """How many nodes wait."""

    def _text(self) -> str:
        return f"Round {self.round} ends to admit {count_nodes(self.waiting)}"


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundStalled(Event):
    """A round has ended because no worker progressed. The reason says where the workers were."""

    level = logging.WARNING
    template = "Round {round} has stalled (a hang): {reason}"

    round: int
    """The number of the round."""
    host: str
    """The cause; empty if no single host can be named."""
    reason: str
    """Where the workers were."""
    seconds: float = 0.0
    """For how long no worker had progressed when the leader ended the round; 0 if that is not known."""
    step: int = 0
    """The furthest step of the workers; 0 if they report none."""

    def _text(self) -> str:
        text = Event._text(self)
        where_it_stopped = f"the job stopped at step {self.step:,}"
        if self.step and where_it_stopped not in self.reason:  # the reason may say that already
            return f"{text}; {where_it_stopped}"
        return text


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeFailed(Event):
    """Workers have failed in a round that is over. ``host`` is the cause; empty if no single host can be named."""

    level = logging.WARNING
    template = "In round {round}, {reason}"

    round: int
    """The number of the round."""
    host: str
    """The host that is the cause, or empty."""
    reason: str
    """Which workers have failed, and how."""
    delay: str = ""
    """Where the ranks were, if the round was delayed until then. After torch's timeout, this names the real cause."""
    named_host: str = ""
    """The host that ``reason`` names, even if it is not blamed; empty if ``reason`` is about several nodes."""

    def _text(self) -> str:
        return _with_delay(Event._text(self), self.delay)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSlow(Event):
    """This leader has found a member that is slower than the others."""

    level = logging.WARNING
    template = "Host {host} is slow in round {round}: {reason}"

    round: int
    """The number of the round."""
    host: str
    """The host of the slow member."""
    reason: str
    """How slow it is, in words."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RanksWaiting(Event):
    """Ranks made no progress for ``hang_timeout``. ``reason`` says where they are, and why no restart follows."""

    level = logging.WARNING
    template = "Round {round} is delayed: {reason}"

    round: int
    """The number of the round."""
    host: str
    """The one that they wait for; empty if it is unknown."""
    reason: str
    """Where the ranks are, and why no restart follows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostDrained(Event):
    """This leader has taken a bad node out of the run."""

    level = logging.DEBUG  # all nodes log HostKeptOut
    template = "The leader drains {host} after round {round}: {reason}"

    round: int
    """The number of the round."""
    host: str
    """The host that must stay out."""
    reason: str
    """Why it was drained."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NoticeGiven(Event):
    """This leader has told all members that a node leaves soon."""

    level = logging.DEBUG  # its members log NoticeReceived
    template = "The members of round {round} get a notice: {reason}"

    round: int
    """The number of the round."""
    reason: str
    """Why the node leaves."""
    node_ids: tuple[str, ...] = ()
    """The nodes that leave."""
    hosts: tuple[str, ...] = ()
    """The ids and the addresses of the nodes that leave."""
    by_hand: bool = False
    """They leave because of ``rdzv drain``, which is no fault of their hosts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DecisionDropped(Event):
    """The leader was slow to write a decision, and the run changed meanwhile."""

    level = logging.WARNING
    template = "The leader was slow, and dropped a decision that is outdated ({dropped}). Now: {reason}"

    dropped: str
    """The outdated decision, in words."""
    reason: str
    """The decision that replaces it, in words."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PlacementFailed(Event):
    """The placement hook gave no valid order, so the members are ordered by address."""

    level = logging.WARNING
    template = "The placement hook failed, so ranks are ordered by address: {reason}"

    reason: str
    """What was wrong with the hook or its answer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HintShared(Event):
    """Several members of a round have the same ``rank_hint``."""

    level = logging.WARNING

    round: int
    """The number of the round."""
    rank_hint: int
    """The rank that they all ask for."""
    node_ids: tuple[str, ...]
    """The members that ask for it."""

    def _text(self) -> str:
        return (
            f"{named_nodes(len(self.node_ids), self.node_ids)} have "
            f"rank_hint={self.rank_hint}, so round {self.round} orders them by address. "
            "Give each node its own rank_hint"
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class SegmentsPacked(Event):
    """A round takes several segments from one domain. The event lists the domains, so that a wrong one stands out."""

    round: int
    """The number of the round."""
    segment: int
    """The number of nodes in a segment."""
    domains: tuple[str, ...]
    """The domains of the members, sorted by name. Nodes without a domain have the empty name."""
    domain_sizes: tuple[int, ...]
    """The number of members in each of these domains."""

    def _text(self) -> str:
        sizes = ", ".join(f"'{name}' has {size}" for name, size in zip(self.domains, self.domain_sizes, strict=True))
        return f"Round {self.round} takes several segments of {count_nodes(self.segment)} from one domain: {sizes}"


@dataclass(frozen=True, slots=True, kw_only=True)
class HostCrowded(Event):
    """There are more launchers than the run has places, and several of them are on one host."""

    level = logging.WARNING
    template = (
        "Run '{run_id}' has at most {max_nodes} nodes, and host {host} alone runs {launchers} launchers. "
        "Start torchrun once on each host; --nproc-per-node sets how many workers it starts"
    )

    host: str
    """The host with several launchers."""
    launchers: int
    """How many launchers it runs."""
    max_nodes: int
    """The maximum of ``--nnodes``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordIgnored(Event):
    """The store has a record of a node that is unreadable or invalid."""

    level = logging.WARNING
    template = "The run continues without node {ignored}, whose record is invalid: {reason}"

    ignored: str
    """The id of that node."""
    reason: str
    """What is wrong with the record."""
