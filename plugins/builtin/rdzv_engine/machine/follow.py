"""What the register means for one node.

``follow`` implements rules 6, 7 and 13 of the protocol for one node: is it in the round, is it a spare, has the run
ended? It reads no clock: ``now`` is this node's monotonic time.

If several rules apply, this order decides: an end in the history; then an old register is replaced; then closed; then
another life or round; then a lost member, even if this node is done.
"""

from __future__ import annotations

from enum import Enum

from msgspec import Struct
from msgspec.structs import replace

from rdzv_engine.machine.register import Bootstrap, Closed, DrainKind, Register
from rdzv_engine.machine.round_ids import facts_of
from rdzv_engine.machine.rules import Rules

PAGE_PATIENCE = 3.0
"""Seconds that a page may be missing before the node gives the round up (rule 6)."""


class Assignment(Struct, frozen=True, kw_only=True):
    """The round that a node is in."""

    life: str
    round: int
    round_id: str
    rank: int
    world: int

    @property
    def tls(self) -> bool:
        """All members use TLS for rank 0's store."""
        return facts_of(self.round_id).uses_tls


class OwnState(Struct, frozen=True, kw_only=True):
    """What a node knows about itself."""

    node_id: str
    addr: str
    rules: Rules
    last_round: int = 0
    last_round_id: str = ""
    """The last round that this node has left; empty if none."""
    assignment: Assignment | None = None
    """Set from when the node returns from a round until it is back at the barrier."""
    joining: bool = False
    """The node is at the barrier."""
    may_be_next_job: bool = False
    """The register may be that of a dead job, whose drains do not bind this node."""
    bootstrap_timeout: float = 60.0
    recorded_end: Closed | None = None
    """How this node's life has ended, if the history says so: see :func:`may_have_missed_end`."""


class PageState(Enum):
    """Whether this node's page was read."""

    UNREAD = "not read yet"
    MISSING = "not there"
    READ = "read"


class PageLookup(Struct, frozen=True, kw_only=True):
    """This node's page of the current round."""

    round_id: str = ""
    since: float = 0.0
    """When this node first saw the round."""
    state: PageState = PageState.UNREAD
    rank: int | None = None
    """With ``READ``: this node's rank, or None if it is not a member."""
    retry_at: float = 0.0
    """With ``MISSING``: when to read it again."""

    def missing(self, retry_at: float) -> PageLookup:
        """The store does not have it."""
        return replace(self, state=PageState.MISSING, retry_at=retry_at)

    def found(self, rank: int | None) -> PageLookup:
        """It gives this node that rank, or none."""
        return replace(self, state=PageState.READ, rank=rank)


class Answer(Struct, frozen=True, kw_only=True):
    """What a node must do. Each kind of answer is a class of its own."""

    why: str


class Wait(Answer, frozen=True, kw_only=True):
    """Wait for the next register."""

    spare: bool
    """This node is not needed at present."""


class ReadPage(Answer, frozen=True, kw_only=True):
    """There is a new round: read this node's page."""


class Assigned(Answer, frozen=True, kw_only=True):
    """This node is a member, but the round has no store yet. Rank 0 opens it; the others wait."""

    assignment: Assignment


class Completed(Answer, frozen=True, kw_only=True):
    """This node is a member, and rank 0's store is known."""

    assignment: Assignment
    bootstrap: Bootstrap


class GiveUp(Answer, frozen=True, kw_only=True):
    """This node must announce that it has left the round, and go back to the barrier."""

    round: int


class Stay(Answer, frozen=True, kw_only=True):
    """This node's round is current."""

    waiting: int
    """The result of ``num_nodes_waiting()``: waiting nodes and lost members."""


class Superseded(Answer, frozen=True, kw_only=True):
    """This node's round is over: it must go back to the barrier."""


class Ended(Answer, frozen=True, kw_only=True):
    """The run is closed."""

    closed: Closed
    spare: bool
    """This node was a spare."""


class Drained(Answer, frozen=True, kw_only=True):
    """This node must leave the run, and stay out."""

    kind: DrainKind = DrainKind.REQUEST


class BeginAnew(Answer, frozen=True, kw_only=True):
    """The run had already ended when this node came: wait until the old nodes have left, then start the next life."""

    life: str
    """The life that has ended."""


class Republish(Answer, frozen=True, kw_only=True):
    """The store has no register, or an older one than this node knows: write it again."""


class Mismatch(Answer, frozen=True, kw_only=True):
    """The run has other rules than this node."""

    theirs: Rules


def may_have_missed_end(stored: Register | None, known: Register | None) -> bool:
    """Whether the register of this node's life is gone. It may have been closed, and have expired since (rule 10)."""
    return known is not None and known.closed is None and (stored is None or stored.life != known.life)


def follow(me: OwnState, stored: Register | None, known: Register | None, page: PageLookup, now: float) -> Answer:
    """Say what ``stored``, the register as just read, means for a node that knows ``known``.

    ``known`` is the newest register that this node has seen, except one that was closed before the node came.
    """
    if known is not None and me.recorded_end is not None:
        return _ended(me, known, me.recorded_end, page)
    if stored is None:
        if known is None:
            return Wait(spare=False, why="no round has been formed yet")
        if known.closed is not None and me.assignment is None:  # a node that has left does not keep the run closed
            return _ended(me, known, known.closed, page)
        return Republish(why=f"the backend has lost the register, revision {known.revision}")
    if known is not None and stored.precedes(known):
        older = f"revision {stored.revision}" if stored.life == known.life else "the previous job, which has ended"
        return Republish(why=f"the backend fell back from revision {known.revision} to {older}")
    if known is not None and stored.life != known.life and (known.closed is not None or stored.after == known.life):
        # This node belongs to a life that has ended: the next one is not for it.
        unseen = Closed(by="another node", outcome="failed", reason="the job was started again", at="an unknown time")
        return _ended(me, known, known.closed or unseen, page)
    if stored.closed is not None:
        if known is None and me.joining and not stored.closed.by_hand:
            why = "its last job was stopped" if stored.is_abandoned else f"the run has ended: {stored.closed}"
            return BeginAnew(life=stored.life, why=why)
        return _ended(me, stored, stored.closed, page)
    if me.assignment is not None:
        return _in_round(me.assignment, stored)
    if me.joining:
        return _at_barrier(me, stored, page, now - page.since)
    return Wait(spare=False, why="this node has not joined")


def _ended(me: OwnState, register: Register, closed: Closed, page: PageLookup) -> Ended:
    return Ended(
        closed=closed,
        spare=me.joining and me.assignment is None and _not_needed(me, register, page),
        why=str(closed),
    )


def _in_round(assignment: Assignment, register: Register) -> Stay | Superseded:
    if register.life != assignment.life:
        return Superseded(why="a new job has started with this run id")
    if register.round_id != assignment.round_id:
        return Superseded(why=f"round {assignment.round} was superseded by round {register.round}")
    return Stay(
        waiting=register.waiting + register.lost + register.restart,
        why=register.reason if register.must_restart else f"round {assignment.round} goes on",
    )


def _at_barrier(me: OwnState, register: Register, page: PageLookup, waited: float) -> Answer:
    if register.rules != me.rules:
        return Mismatch(
            theirs=register.rules,
            why=f"the run uses other settings ({register.rules}) than this node ({me.rules})",
        )
    if register.drained and not me.may_be_next_job and (drained := register.drain_reason(me.node_id, me.addr)):
        return Drained(why=drained.reason, kind=drained.kind)
    if register.round <= me.last_round:
        return Wait(spare=_not_needed(me, register, page), why=f"waiting for a round after {me.last_round}")
    if page.state is PageState.UNREAD:
        return ReadPage(why=f"round {register.round} was formed")
    if page.state is PageState.MISSING:
        if waited >= PAGE_PATIENCE:
            why = f"the page of round {register.round} was missing for {waited:.1f} s"
            return GiveUp(round=register.round, why=why)
        return ReadPage(why=f"the page of round {register.round} is not there yet")
    if page.rank is None:
        return _passed_over(register)
    return _assigned(me, register, page.rank, waited)


def _not_needed(me: OwnState, register: Register, page: PageLookup) -> bool:
    """Whether there is a round without this node that does not have to restart."""
    if register.must_restart or not register.round_id:
        return False
    if register.round > me.last_round:
        return page.state is PageState.READ and page.rank is None
    return register.round_id != me.last_round_id


def _passed_over(register: Register) -> Wait:
    if register.must_restart:
        return Wait(spare=False, why=f"round {register.round} is about to end: {register.reason}")
    return Wait(spare=True, why=f"round {register.round} runs with {register.world} members without this node")


def _assigned(me: OwnState, register: Register, rank: int, waited: float) -> Answer:
    assignment = Assignment(
        life=register.life,
        round=register.round,
        round_id=register.round_id,
        rank=rank,
        world=register.world,
    )
    if register.lost:
        return GiveUp(round=register.round, why=f"round {register.round} lost a member: {register.reason}")
    if (register.waiting or register.restart) and register.bootstrap is None:
        why = f"round {register.round} ends before rank 0 has published its TCPStore: {register.reason}"
        return GiveUp(round=register.round, why=why)
    if register.bootstrap is not None:
        return Completed(
            assignment=assignment,
            bootstrap=register.bootstrap,
            why=f"in round {register.round} as rank {rank} of {register.world}",
        )
    if waited >= me.bootstrap_timeout:
        why = f"rank 0 of round {register.round} did not publish its TCPStore within {waited:.0f} s"
        return GiveUp(round=register.round, why=why)
    return Assigned(
        assignment=assignment, why=f"round {register.round} has no TCPStore yet; rank {rank} of {register.world} here"
    )
