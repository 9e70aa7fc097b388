"""Sorts the live nodes: in the current round, at the barrier, or adrift (rule 2)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from rdzv_core.text import some
from rdzv_engine.machine.record import Record
from rdzv_engine.machine.register import Register
from rdzv_engine.machine.rules import Rules


@dataclass(frozen=True, slots=True, kw_only=True)
class View:
    """What a leader sees when it decides."""

    register: Register | None
    records: tuple[Record, ...]
    """The live nodes, in order of arrival."""
    withdrawn: frozenset[str] = frozenset()
    """Ids of nodes that left a tombstone."""
    members: Mapping[str, int] | None = None
    """The members of the current round and their ranks; None if a page cannot be read."""
    hosts: Mapping[str, str] = field(default_factory=dict)
    """The address of every node that this leader has seen, also of those that are gone."""
    seen_done: frozenset[str] = frozenset()
    """The members whose report that they have finished this leader has seen. The register may not list them yet."""
    is_informed: bool = False
    """The leader was in contact with the store for a whole TTL, so silent members count as lost (rule 3)."""
    may_be_next_job: bool = False
    """The leader has another command than the register's job, and has not seen that job live (rule 10)."""
    seen_job: Rules | None = None
    """The rules of a job that the leader has seen or may have missed, and has not seen end (rule 13)."""
    is_interrupted: bool = False
    """The leader leaves at Ctrl-C, and this is its last decision."""

    @property
    def live_members(self) -> tuple[Record, ...]:
        """The records of the known members."""
        members = self.members or {}
        return tuple(record for record in self.records if record.node_id in members)

    @property
    def unfinished(self) -> list[Record]:
        """The live members whose workers have not finished in the register's round."""
        number = self.register.round if self.register is not None else 0
        return [record for record in self.live_members if not record.has_finished(number)]

    @property
    def has_all_reports(self) -> bool:
        """Whether each member that has not finished is live, so that the leader has its report."""
        return self.register is not None and len(self.live_members) + len(self.finished_and_left) == self.register.world

    @property
    def reporting(self) -> list[Record]:
        """The live members that have something to report about the register's round. Usually there are none."""
        number, members = self.register.round if self.register is not None else 0, self.members or {}
        return [record for record in self.records if record.report.round == number and record.node_id in members]

    @property
    def gone(self) -> tuple[str, ...]:
        """The known members that are not live and have not finished, sorted."""
        return tuple(sorted(self._not_live - self.finished_and_left))

    @property
    def finished_and_left(self) -> set[str]:
        """The known members that have finished, and are not live any more."""
        if self.register is None or self.members is None or not (self.register.finished_ranks or self.seen_done):
            return set()
        listed = self.register.finished_ranks
        return {name for name in self._not_live if name in self.seen_done or self.members[name] in listed}

    def hosts_of(self, node_ids: Iterable[str]) -> tuple[str, ...]:
        """Their addresses; the id of one whose address this leader does not know."""
        return tuple(self.hosts.get(node_id, node_id) for node_id in node_ids)

    def describe_loss(self) -> str:
        """Name the members that are gone."""
        ranks, silent = self.members or {}, {name: "" if name in self.withdrawn else ", silent" for name in self.gone}
        return "lost: " + some([f"{self.hosts.get(n, n)} (rank {ranks[n]}{how})" for n, how in silent.items()], 4)

    @property
    def _not_live(self) -> set[str]:
        return (self.members or {}).keys() - [record.node_id for record in self.records]


def next_life(view: View) -> tuple[View, tuple[Record, ...]]:
    """Split the nodes of a run that has ended, so that its next life can begin (rule 10 of the protocol).

    Returns:
        A view without a register, with the nodes that wait for the next life; and the nodes of the old life that have
        not left yet.
    """
    assert view.register is not None
    ended = view.register.life
    newcomers = tuple(r for r in view.records if r.after == ended)
    leaving = tuple(r for r in view.records if r.after != ended)
    return replace(view, register=None, records=newcomers, members=None, seen_job=None), leaving


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeGroups:
    """The live nodes in groups, and the number of missing members."""

    in_round: tuple[Record, ...]
    """In the round. The next round waits for them."""
    back_at_barrier: tuple[Record, ...]
    """Members that are back at the barrier."""
    newcomers: tuple[Record, ...]
    """At the barrier, and not members of the last round."""
    overstayers: tuple[Record, ...]
    """Members that did not leave the round in time (rule 16)."""
    done_for_good: tuple[Record, ...]
    """Members that are done in a round that must restart, and join no other one (rule 15)."""
    failed: tuple[Record, ...]
    """Members that have reported a failure of their workers, and have not left the round yet."""
    done: int
    """The number of members that have finished, whether they are still here or not."""
    absent: int
    """The number of other members that are not live."""
    lost: int
    """How many of these count as lost."""
    cut_off: int = 0
    """Members without a record for which another vouches. They are not absent while the round can go on (rule 8)."""

    @property
    def are_all_absent_lost(self) -> bool:
        """All absent members count as lost."""
        return self.lost == self.absent

    @property
    def has_dropouts(self) -> bool:
        """A member has failed, has left the round or is lost."""
        return self.lost > 0 or bool(self.back_at_barrier or self.failed)


def group_nodes(view: View, *, overstayed: bool) -> NodeGroups:
    """Sort the live nodes into groups. ``overstayed`` says that ``leave_timeout`` is over."""
    register = view.register
    in_round: list[Record] = []
    back_at_barrier: list[Record] = []
    newcomers: list[Record] = []
    done_for_good: list[Record] = []
    for record in view.records:
        if register is not None and _is_in_round(record, register, view.members):
            (done_for_good if record.is_done_for_good and register.must_restart else in_round).append(record)
        elif record.claim is not None or record.done:
            continue  # adrift, or done in an earlier round
        elif register is not None and register.drained and register.drain_reason(record.node_id, record.addr):
            continue  # about to leave
        elif view.members is not None and record.node_id in view.members:
            back_at_barrier.append(record)
        else:
            newcomers.append(record)
    absent, lost = _missing(view)
    number = register.round if register is not None else 0
    done_here = sum(r.done for r in in_round) + sum(r.report_on(number).rejoins for r in back_at_barrier)
    failed = tuple(record for record in in_round if record.report.failure and record.report.round == number)
    goes_on = register is not None and not (register.restart or back_at_barrier or failed or overstayed)
    cut_off = absent if absent and goes_on and _are_vouched_for(view, in_round, number) else 0
    return NodeGroups(
        in_round=() if overstayed else tuple(in_round),
        back_at_barrier=tuple(back_at_barrier),
        newcomers=tuple(newcomers),
        overstayers=tuple(in_round) if overstayed else (),
        done_for_good=tuple(done_for_good),
        failed=failed,
        done=done_here + len(done_for_good) + len(view.finished_and_left),
        absent=absent - cut_off,
        lost=0 if cut_off else lost,
        cut_off=cut_off,
    )


def _is_in_round(record: Record, register: Register, members: Mapping[str, int] | None) -> bool:
    if record.claim is not None:
        return record.claim.round_id == register.round_id
    return members is not None and record.node_id in members and record.last_round < register.round


def _are_vouched_for(view: View, in_round: list[Record], number: int) -> bool:
    """Whether each member without a record has told one of these that it lives."""
    if view.members is None:
        return False
    ranks = {rank for record in in_round for rank in record.report_on(number).vouches}
    return all(view.members[name] in ranks and name not in view.withdrawn for name in view.gone)


def _missing(view: View) -> tuple[int, int]:
    """Return how many members have no live record, and how many of these are known to be lost.

    A member that withdrew has left a tombstone: it is lost. A member that is only silent counts as lost if this leader
    is fit, that is, if it has reached the store without a gap for a TTL. A leader that is not fit keeps the
    register's number of lost members.
    """
    register = view.register
    if register is None or not register.round_id:
        return 0, 0
    if view.members is None:
        known = sum(1 for r in view.records if r.claim is not None and r.claim.round_id == register.round_id)
        absent, proven = max(0, register.world - known), 0
    else:
        gone = view.gone
        absent, proven = len(gone), sum(1 for node_id in gone if node_id in view.withdrawn)
    if view.is_informed:
        return absent, absent
    return absent, max(proven, min(register.lost, absent))
