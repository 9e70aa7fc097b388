"""Keeps members in their round that live, but cannot reach the store (rule 8).

Such a member sends a peer heartbeat on its direct connection to rank 0. Rank 0 then lists the member's rank in
``cut_off_ranks`` of its own record, so that the leader does not count the member as lost. If rank 0 itself is cut off,
the next ranks list it. An open connection alone proves nothing: the kernel keeps it open for a frozen launcher.
"""

from __future__ import annotations

from rdzv_engine.machine.state.report import MOST_CUT_OFF_RANKS
from rdzv_engine.node.base.orders import PeerCutOff, PeerHeartbeat
from rdzv_engine.node.base.settings import SessionSettings
from rdzv_engine.node.base.stage import Stage
from rdzv_engine.node.liveness.contact import Contact

HEARTBEATS_PER_INTERVAL = 2.5
"""A member sends so many peer heartbeats in a keep-alive interval. Each holds for one interval."""


class CutOffMembers:
    """The peer heartbeats that this node has heard, and its own."""

    def __init__(self, settings: SessionSettings, contact: Contact) -> None:
        self._settings = settings
        self._contact = contact
        self._heartbeat_by_id: dict[str, tuple[PeerHeartbeat, float]] = {}
        """Each sender's last heartbeat, and until when that holds."""

    @property
    def heartbeat_interval(self) -> float:
        """Seconds between two calls of :meth:`own_heartbeat`."""
        return self._settings.rules.keep_alive_interval / HEARTBEATS_PER_INTERVAL

    def own_heartbeat(self, stage: Stage, now: float) -> PeerHeartbeat | None:
        """Return the message by which this node tells its peers that it lives; None if it need not send one now.

        A member sends it when it has not renewed its record in the store for so long that the record may expire.
        Another thread calls this, because the session may be waiting for the store.
        """
        assignment = stage.member_assignment
        if assignment is None:
            return None
        if stage.current_report.failure_text:
            return None  # its workers have failed, so the round restarts; without the store it cannot join the next

        # Send heartbeats from shortly before the record expires, until this node has given up on the store.
        since_keep_alive = now - self._contact.kept_alive_at
        gives_up_after = self._settings.store_outage_timeout + self._settings.rules.ttl
        is_record_at_risk = since_keep_alive > self._contact.record_safe_seconds
        has_given_up = since_keep_alive >= gives_up_after
        if not is_record_at_risk or has_given_up:
            return None

        # Rank 0 cannot write its record now, so its heartbeat also names the cut-off members that it knows of.
        others = stage.current_report.cut_off_ranks if assignment.rank == 0 else ()
        return PeerHeartbeat(assignment.round_id, (assignment.rank, *others))

    def take(self, message: PeerCutOff, now: float) -> None:
        """Another member has said that it lives."""
        has_room = len(self._heartbeat_by_id) < MOST_CUT_OFF_RANKS
        if message.node_id in self._heartbeat_by_id or has_room:
            self._heartbeat_by_id[message.node_id] = message.heartbeat, now + self._settings.rules.keep_alive_interval

    def forget(self, node_id: str) -> None:
        """The connection to that member has ended, or is silent."""
        self._heartbeat_by_id.pop(node_id, None)

    def live_ranks(self, stage: Stage, now: float) -> tuple[int, ...]:
        """Return the ranks of the members that live, according to their heartbeats, but cannot reach the store.

        This node reports them, so that the leader does not count them as lost. Expired heartbeats are dropped.
        """
        if not self._heartbeat_by_id:  # the usual case
            return ()
        self._heartbeat_by_id = {
            node_id: (heartbeat, until) for node_id, (heartbeat, until) in self._heartbeat_by_id.items() if now < until
        }

        assignment = stage.member_assignment
        if assignment is None:
            return ()  # only a member can report them

        ranks: set[int] = set()
        for heartbeat, _ in self._heartbeat_by_id.values():
            if heartbeat.round_id == assignment.round_id:  # in another round, the same rank is another node
                ranks.update(heartbeat.ranks)
        return tuple(sorted(ranks)[:MOST_CUT_OFF_RANKS])  # a record has no room for more

    def wake_at(self) -> float | None:
        """When the next heartbeat expires."""
        return min((until for _, until in self._heartbeat_by_id.values()), default=None)
