"""Whether this node leads the run (rule 11).

The first node that sends a keep-alive while the lease is free takes it.
"""

from __future__ import annotations

from random import Random

from rdzv_core.errors import RendezvousConnectionError, RendezvousError, RendezvousStateError
from rdzv_core.events import LeaderChanged, LeaderGaveWay
from rdzv_engine.machine.rounds.missing_nodes import describe_nnodes
from rdzv_engine.machine.state.record import fast_node_ids
from rdzv_engine.machine.state.register import Page
from rdzv_engine.node.base.clock import Clock
from rdzv_engine.node.base.orders import Steps, WatchRoster
from rdzv_engine.node.base.replica import Replica
from rdzv_engine.node.base.reporter import Reporter
from rdzv_engine.node.base.settings import SessionSettings
from rdzv_engine.node.leader.leading import LeaderTerm
from rdzv_engine.node.liveness.contact import Contact


class Lease:
    """Begins and ends leader terms as this node gets and loses the lease, and says when the leader is to decide."""

    def __init__(self, settings: SessionSettings, *, clock: Clock, rng: Random, reporter: Reporter) -> None:
        self._settings = settings
        self._clock = clock
        self._rng = rng
        self._reporter = reporter
        self.term: LeaderTerm | None = None
        """What this node does as leader; None while it does not lead."""
        self._members: Page | None = None
        """What the last term knew of a round's members."""
        self._host_by_id: dict[str, str] = {}
        """The hosts that the last term knew. One of those members may have gone when the next term begins."""
        self.host_by_dead_id: dict[str, str] = {}
        """The nodes that this node has just withdrawn. If it becomes leader, it names their hosts."""
        self._declines_until = 0.0
        """Until then, this node does not want the lease."""
        self._faster_since: dict[str, float] = {}
        """While this node leads and its keep-alives are slow: the faster nodes, and since when it has seen each so."""
        self._was_outvoted = False
        """Most nodes had other settings when this node last led, and there was no register yet."""
        self._has_news = False
        """Something other than the register has changed since the last decision."""
        self._decided_change_count = -1
        """``Replica.update_count`` at the last decision; -1 before the first."""
        self._pause_until = 0.0
        """Until then, a change of the register or the roster does not wake the leader."""

    @property
    def members(self) -> Page | None:
        """The members of a round, if this node leads or once led."""
        return self.term.members if self.term is not None else self._members

    def forget_members(self) -> None:
        """Drop the members that this node has kept from its last term."""
        self._members = None

    @property
    def is_wanted(self) -> bool:
        """Whether this node takes the lease if it can. A leader that does not want it gives it up."""
        return self._clock.monotonic() >= self._declines_until

    def decline(self, why: str) -> None:
        """Let others lead for one TTL, but so that this node can try again before ``store_outage_timeout`` ends it."""
        seconds = min(self._settings.rules.ttl, self._settings.store_outage_timeout)
        self._declines_until = self._clock.monotonic() + seconds
        self._reporter.note(f"does not lead for {seconds:g} s: {why}")

    def give_way_if_slow(self, addr: str, contact: Contact) -> None:
        """Before a keep-alive: give up the lead if this node's calls to the store are slow, and another node's are not.

        It does so only if it is not informed: it lacks a TTL of steady contact, and so may not declare others dead.
        """
        rules = self._settings.rules
        now = self._clock.monotonic()
        if self.term is None or not contact.has_slow_keep_alives:
            self._faster_since = {}
            return

        faster = fast_node_ids(self.term.records, rules) - {self._reporter.node_id}
        # A node that was faster at the last call keeps its time. The time of any other begins now.
        self._faster_since = {node_id: self._faster_since.get(node_id, now) for node_id in faster}

        # If the store has become slow for all nodes, the others need a TTL and an interval to notice and report that.
        # A node that dies first reports nothing, but its record expires by then. So only a node that has been fast for
        # so long is really faster. The roster shows that one call later.
        earliest = min(self._faster_since.values(), default=now)
        has_faster_node = now >= earliest + rules.ttl + rules.keep_alive_interval + contact.latest_call_seconds
        should_give_way = has_faster_node and not contact.is_informed(now)
        if should_give_way and self.is_wanted:  # if the lease is not wanted, it has given way already
            self.decline("it cannot stay informed, and other nodes reach the backend faster")
            self._reporter.emit(LeaderGaveWay, addr=addr)

    def update(self, *, leads: bool) -> Steps[None]:
        """A keep-alive was answered: this node holds the lease, or does not."""
        if not leads:
            yield from self.end("another node has the lease")
        elif self.term is None:
            self._begin()
        self._has_news = True

    def _begin(self) -> None:
        self._reporter.note("leads the run now")
        self._reporter.emit(LeaderChanged, leads=True)
        self.term = LeaderTerm(
            self._settings, clock=self._clock, rng=self._rng, reporter=self._reporter, members=self._members
        )
        self.term.host_by_id |= self._host_by_id | self.host_by_dead_id

    def end(self, why: str) -> Steps[None]:
        """Stop leading, if this node leads."""
        if self.term is None:
            return
        yield WatchRoster(on=False)
        self._members = self.term.members  # to publish them again if the store loses them
        self._host_by_id = self.term.host_by_id
        self.term = None

        self._reporter.note(f"stops leading: {why}")
        self._reporter.emit(LeaderChanged, leads=False)

    def roster_changed(self) -> None:
        """Nodes have come, gone, or changed their records."""
        self._has_news = True

    def wake_at(self, replica: Replica) -> float | None:
        """Return when this node is to decide next as leader; None if nothing is to be decided.

        That is at the timer of its last decision or, if something has changed, after the short pause that follows each
        decision, whichever comes first.
        """
        if self.term is None or not replica.is_from_store:
            return None

        timer = self.term.wake_at
        if not self._may_have_changed(replica):
            return timer
        return self._pause_until if timer is None else min(timer, self._pause_until)

    def is_decision_due(self, replica: Replica) -> bool:
        """Whether this node leads and is to decide now."""
        if self.term is None or not replica.is_from_store:
            return False
        if self._may_have_changed(replica):
            return True
        return self.term.wake_at is not None and self._clock.monotonic() >= self.term.wake_at

    def _may_have_changed(self, replica: Replica) -> bool:
        return self._has_news or replica.update_count != self._decided_change_count

    def decide(self, replica: Replica, *, is_informed: bool) -> Steps[tuple[str, ...]]:
        """Decide as leader; returns the members of a new round in order of rank, empty if there is none.

        With ``is_informed``, members whose records have expired may count as lost. This node lets others lead for a
        while if a call of the store fails, or if no register exists yet and most nodes have another ``--nnodes``.
        """
        assert self.term is not None
        self._has_news = False
        self._decided_change_count = replica.update_count

        began = self._clock.monotonic()
        try:
            member_ids = yield from self.term.lead(replica, is_informed=is_informed)
        except RendezvousConnectionError as error:
            self.decline(f"a decision could not be written: {error.message}")  # another node may be able to
            raise
        if member_ids:
            # The leader's own new round needs no further decision. That would only delay this node's own join.
            self._decided_change_count = replica.update_count

        # Pause for as long as this decision took. When many nodes join at once, the next one then sees more of them.
        ended = self._clock.monotonic()
        self._pause_until = ended + (ended - began)

        self._give_way_if_outvoted(self.term)
        return member_ids

    def _give_way_if_outvoted(self, term: LeaderTerm) -> None:
        """If most nodes have another ``--nnodes``, let one of them lead: under this node, no round might ever form.

        Raises:
            RendezvousStateError: This node was also outvoted when it last led, so giving way has not helped.
        """
        was_outvoted = self._was_outvoted
        self._was_outvoted = term.decision.is_leader_outvoted
        if not term.decision.is_leader_outvoted:
            return

        self.decline("most nodes use other settings")
        if was_outvoted:
            raise RendezvousStateError(
                f"Run '{self._settings.run_id}' cannot start, because its nodes do not agree on --nnodes: "
                f"{describe_nnodes(term.records)}. "
                "Start all nodes with the same --nnodes, or use another run id."
            )

    def resign(self, replica: Replica, *, is_informed: bool) -> Steps[None]:
        """Decide once more as if this node had left, and stop leading (rule 9)."""
        term = self.term
        assert term is not None
        self.term = None

        try:
            yield from term.lead(replica, is_informed=is_informed, leaving=True)
        except RendezvousError as error:  # the node must still withdraw
            self._reporter.note(f"left without a last decision: {error.message}")
        yield WatchRoster(on=False)
