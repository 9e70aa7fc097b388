"""One node's part in a run: the loop that announces it, follows the register and, when it leads, decides.

Users and watchers only change what is *wanted* or *known*. Each turn of the loop then does what is due, in one order:
say who this node is and that it lives, read what may have changed, follow it, do what users asked for, lead. A call
that fails is due again after a moment, so there is no half-done state. Nothing here blocks, sleeps, or knows a thread.

Each fact has one owner, and only the owner changes it:

* :mod:`~rdzv_engine.node.contact`: how well the store can be reached
* :mod:`~rdzv_engine.node.replica`: the register, as last read
* :mod:`~rdzv_engine.node.presence`: this node's record in the store
* :mod:`~rdzv_engine.node.lease`: whether this node leads
* :mod:`~rdzv_engine.node.following`: the stage of this node, from the barrier into a round
* :mod:`~rdzv_engine.node.losses`: other nodes that have died, or may have
* :mod:`~rdzv_engine.node.cut_off_members`: other nodes that live, but cannot reach the store
* :mod:`~rdzv_engine.node.workers`: what this node reports of its workers, and their notices
* :mod:`~rdzv_engine.node.requests`: what users have asked for, besides a round
* :class:`Session`: whether this node leaves
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from random import Random

from rdzv_core.backend import CoordinationBackend, KeepAliveAnswer
from rdzv_core.errors import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousError,
    RendezvousStateError,
    see,
)
from rdzv_core.events import EventSink, NodeJoining, NodeLeft, StoreBack, StoreLost
from rdzv_engine.machine.record import Record
from rdzv_engine.machine.report import Notice
from rdzv_engine.node.clock import Clock
from rdzv_engine.node.contact import FIRST_RETRY, SLOWEST_RETRY, Contact
from rdzv_engine.node.cut_off_members import CutOffMembers
from rdzv_engine.node.following import Follower
from rdzv_engine.node.join_timeout import JoinTimeout
from rdzv_engine.node.last_node import note_if_last
from rdzv_engine.node.lease import Lease
from rdzv_engine.node.losses import Losses
from rdzv_engine.node.orders import (
    Abandon,
    Call,
    CheckFailed,
    Close,
    Connected,
    Finish,
    Hosted,
    Join,
    Leave,
    Look,
    Message,
    Nudge,
    PeerCutOff,
    PeerDied,
    PeerHeard,
    PeerSilent,
    PeerTold,
    RosterSeen,
    Sleep,
    StateSeen,
    Steps,
    WorkersCounted,
    WorkersEnded,
    WorkersPaced,
    WorkersSaved,
    WorkersStalled,
    ask,
    reject,
)
from rdzv_engine.node.other_key import OtherKey
from rdzv_engine.node.presence import Presence
from rdzv_engine.node.replica import GRACE, Replica
from rdzv_engine.node.reporter import Reporter
from rdzv_engine.node.requests import Requests
from rdzv_engine.node.settings import SessionSettings
from rdzv_engine.node.trace import Trace
from rdzv_engine.node.waiting import WaitReports

CONNECTING = 1.0
"""Seconds for which a keep-alive may wait while a node connects to rank 0's store."""


class Session:
    """One node in one run. Put messages into ``inbox``; drive :meth:`run`."""

    def __init__(
        self, identity: Record, settings: SessionSettings, *, clock: Clock, chance: Random, emit: EventSink
    ) -> None:
        self._settings = settings
        self._clock = clock
        self._chance = chance
        self.reporter = Reporter(
            clock, emit, run_id=settings.run_id, node_id=identity.node_id, backend=settings.backend
        )
        self.trace = Trace(clock)
        self.contact = Contact(settings.rules, chance)
        self.replica = Replica(clock)
        self.presence = Presence(identity, settings, clock)
        self.lease = Lease(settings, clock=clock, chance=chance, reporter=self.reporter)
        self.follower = Follower(
            settings,
            replica=self.replica,
            presence=self.presence,
            lease=self.lease,
            clock=clock,
            chance=chance,
            reporter=self.reporter,
        )
        self.losses = Losses(
            settings, replica=self.replica, contact=self.contact, clock=clock, chance=chance, reporter=self.reporter
        )
        self.cut_off_members = CutOffMembers(settings, self.contact)
        self.inbox: deque[Message] = deque()
        """Messages, oldest first. Appending is atomic; the driver is to be woken after it."""
        self.requests = Requests(
            settings,
            replica=self.replica,
            presence=self.presence,
            follower=self.follower,
            clock=clock,
            chance=chance,
            reporter=self.reporter,
        )
        self.leaving: Leave | None = None
        """The request that this node leaves, if there is one."""
        self.leave_by = 0.0
        """When this node stops trying to withdraw."""
        self.has_withdrawn = False
        """This node has withdrawn, and the store knows."""
        self.failure: RendezvousError | None = None
        """What the next call of a user is to raise: the store was away for too long, or this session has broken."""
        self._waiting = WaitReports(
            settings,
            follower=self.follower,
            replica=self.replica,
            lease=self.lease,
            clock=clock,
            reporter=self.reporter,
        )
        self._join_timeout = JoinTimeout(
            settings,
            replica=self.replica,
            presence=self.presence,
            follower=self.follower,
            contact=self.contact,
            waiting=self._waiting,
            reporter=self.reporter,
            be_present=self._be_present,
            withdraw=self._withdraw,
        )
        self._other_key: OtherKey | None = None
        """Set while this node waits for a job with another run key to end."""
        self._was_accepted = False
        """A whole turn has gone well with this node's record in the store. So its settings are right, and a later
        refusal is an outage: a password is being changed, or a proxy reloads."""
        self._failed_call = ""
        """The name of the last call that has raised an error."""
        self._refused_record: RendezvousConnectionError | None = None
        """Why the store has not taken this member's new record in this turn. The turn goes on with the old one."""
        self._unreported_since: float | None = None
        """Since when the store refuses a record that the leader needs."""
        self._is_over = False
        self._faulty_since: float | None = None
        """Since when no turn has gone well, by a fault of our own."""

    # --- the loop ----------------------------------------------------------------------------------------

    def run(self) -> Steps[None]:
        """Yield orders until the node has left. The driver sends back what each order answers, or its error."""
        while not self._is_over:
            try:
                self._take_messages()
                if self.contact.outage_since is not None and self.replica.believe_peers():
                    self.follower.react_without_store()
                self.follower.vouch(self.cut_off_members.ranks(self.follower.stage, self._clock.monotonic()))
                if self._clock.monotonic() >= self.contact.retry_at:
                    yield from self._probe()
                    self._refused_record = None
                    yield from self._noting_answers(self._turn())
                    self._end_turn()
            except RendezvousConnectionError as error:
                self._lost_store(error)
            except RendezvousStateError as error:
                if not self._waits_for_other_key():
                    self._refuse(error)
            self._check_deadlines()
            if not self._is_over and not self.inbox:
                yield from self._sleep()
        gone = RendezvousClosedError(f"This node has left run '{self._settings.run_id}'.")
        self.follower.fail(gone)
        self.requests.fail(gone)

    def _end_turn(self) -> None:
        self._faulty_since = None
        if self._refused_record is not None:
            self._failed_call = "announce"
            raise self._refused_record

        self._was_accepted |= self.presence.is_there
        self._forget_unreported()
        if (seconds := self.contact.went_well(self._clock.monotonic())) is not None:
            self.reporter.note(f"the backend answers again after {seconds:.1f} s")
            self.reporter.tell(StoreBack, outage=seconds)

    def _probe(self) -> Steps[None]:
        """In a long outage, read first: a keep-alive might renew the lease of a node that hears nothing (rule 11).

        The answer does not end the outage, because the store may still refuse all writes.
        """
        if self.leaving is None and self.contact.is_unanswered(self._clock.monotonic()):
            self._failed_call = "get_state"
            with suppress(RendezvousStateError):  # the turn's own read raises it
                yield from ask(CoordinationBackend.get_state)

    def _sleep(self) -> Steps[None]:
        """Sleep until a turn is needed. Entering a quiet round needs none, so the user returns sooner."""
        sleep = Sleep(self._wake_at())
        yield sleep
        if len(self.inbox) == 1 and isinstance(self.inbox[0], Connected):
            self._take_messages()
            register = self.replica.stored
            if self.follower.stage.member_of is not None and register is not None and register.is_quiet:
                yield sleep

    def _noting_answers(self, steps: Steps[None]) -> Steps[None]:
        """Hand the orders of ``steps`` on, and note that the store has answered. After ``leave_by``, only withdraw."""
        answer: object = None
        error: RendezvousError | None = None
        while True:
            try:
                order = steps.throw(error) if error is not None else steps.send(answer)
            except StopIteration:
                return
            answer, error = None, None
            self.trace.add(order)
            sent = self._clock.monotonic()
            if (
                self.leaving is not None
                and sent > self.leave_by
                and isinstance(order, Call)
                and order.name != "withdraw"
            ):
                error = RendezvousConnectionError("Timed out while leaving the run.")
                continue
            try:
                answer = yield order
            except RendezvousError as failure:
                error = failure
                self._failed_call = order.name if isinstance(order, Call) else type(order).__name__
                self.trace.add(failure)
            else:
                if isinstance(order, Call):
                    self._store_answers(order.name, sent)

    def _store_answers(self, call: str, sent: float) -> None:
        ends_outage = self.contact.answered(call, sent, self._clock.monotonic())
        if ends_outage:
            self.replica.read_soon()
        if ends_outage and self._unreported_since is None:
            self.failure = None

    def _turn(self) -> Steps[None]:
        if self.leaving is not None:
            yield from self._leave(self.leaving)
            return
        if self._other_key is not None and not (yield from self._outwait(self._other_key)):
            return
        if self.follower.stage.steady and self._is_closed:
            # End the join before the record says "steady", or the next life would restart to admit this node.
            yield from self.follower.react()
        yield from self._be_present()
        if self.replica.is_due:
            yield from self.replica.read()
        yield from self.follower.react()
        if self.replica.is_taken and self.lease.is_wanted:
            self.lease.decline("another job has the run")
        yield from self.requests.answer_all()
        joining, now = self.follower.stage.join, self._clock.monotonic()
        if joining is not None and self.follower.stage.is_join_timed and now >= joining.due(now):
            yield from self._join_timeout.give_up()
        if self.lease.is_due(self.replica) and self._clock.monotonic() >= self._keep_alive_at:
            yield from self._be_present()  # on a slow store, the record would not outlast the decision
        if self.lease.is_due(self.replica):
            yield from self._lead()
        if self.losses.has_work and (dead := (yield from self.losses.act())) and self.lease.tenure is None:
            self.lease.hosts = {record.node_id: record.addr for record in dead}
            self.presence.keep_alive_soon()  # one of them may have led
        self.presence.answer_if_asked(self.replica.stored)
        if not self.presence.is_outdated(self.follower.stage):  # on a slow store, a log line must not delay the record
            yield from self._waiting.report()

    def _wake_at(self) -> float | None:
        now = self._clock.monotonic()
        if now < self.contact.retry_at:
            return self.contact.retry_at
        if self._other_key is not None and self.leaving is None:
            return self._other_key.look_at
        if self.presence.is_outdated(self.follower.stage) or self._must_give_up_lease:
            return now  # found out in this turn; the next one begins with it
        times = [
            self._waiting.report_at,
            self.replica.read_at,
            self.cut_off_members.wake_at(),
            self.lease.wake_at(self.replica),
            *self.follower.wake_at(),
        ]
        if self.presence.is_there:
            times.append(self._keep_alive_at)
        if self.losses.has_work:
            times += self.losses.wake_at()
        if self.leaving is not None:
            times.append(self.leave_by)
        return min([t for t in times if t is not None], default=None)

    def _take_messages(self) -> None:
        while self.inbox:
            message, now = self.inbox.popleft(), self._clock.monotonic()
            self.trace.add(message)
            match message:
                case StateSeen():
                    self.replica.saw(message)
                case Connected():
                    self.follower.connected(message)
                case Hosted():
                    self.follower.hosted(message)
                case Join():
                    self.follower.join(message)
                    self.contact.begin_join()
                    if self.presence.identity.addr:
                        self._tell_joining()
                case Abandon():
                    self.follower.abandon()
                case Leave():
                    news = self.follower.news
                    if message.kind == "interrupted" and (news.closed is not None or news.is_failing):
                        message = Leave(message.reason, message.timeout)  # it has not stopped the job
                    self.leaving = self.leaving or message
                    self.leave_by = now + message.timeout
                    self.contact.retry_by(now)
                case Close() | Look():
                    self.requests.pending[message] = now + message.timeout
                case Finish():
                    self.follower.finish(message)
                case Nudge():
                    # A leader may have gone; or the register was lost. A keep-alive finds out either.
                    self.presence.keep_alive_soon(self._chance.random() * GRACE)
                case RosterSeen():
                    self._saw_roster(message)
                case PeerDied() | PeerSilent() | PeerHeard():
                    self.losses.take(message)
                    self.cut_off_members.forget(message.node_id)
                case PeerCutOff():
                    self.cut_off_members.take(message, now)
                case PeerTold():
                    self.replica.hear(message.register)
                case WorkersEnded() | WorkersStalled() | WorkersCounted() | WorkersPaced() | WorkersSaved():
                    self.follower.report(message)
                case CheckFailed() | Notice():
                    self.follower.report(message)

    def _saw_roster(self, message: RosterSeen) -> None:
        tenure = self.lease.tenure
        if tenure is not None:
            tenure.saw_roster(message.roster, message.at)
            self.lease.roster_changed()
            if not tenure.sees_itself:
                self.presence.keep_alive_soon()  # the store has lost our record

    # --- this node in the store --------------------------------------------------------------------------

    def _be_present(self) -> Steps[None]:
        """Announce, renew or withdraw this node's record, whichever is due."""
        if self.presence.is_outdated(self.follower.stage):
            if self.follower.stage.is_idle:
                yield from self._withdraw()
            else:
                yield from self._try_to_announce()

        due = self._clock.monotonic() >= self._keep_alive_at or self._must_give_up_lease
        if not (self.presence.is_there and due):
            return
        self.lease.give_way_if_slow(self.presence.identity.addr, self.contact)
        if self.contact.lags != self.presence.identity.lags:
            self.follower.claim()
            if (yield from self._try_to_announce()):  # a new record renews this node too
                return
        yield from self._keep_alive()

    def _try_to_announce(self) -> Steps[bool]:
        """Returns False if a member must go on with its old record, as on a full store.

        A store that may be stale refuses the keep-alive too. That ends each turn before a read, so it is an outage.
        """
        if self._refused_record is not None:
            return False
        try:
            yield from self._announce()
        except RendezvousConnectionError as error:
            if self.follower.stage.member_of is None or not self.presence.can_keep_old_record:
                raise
            self._refused_record = error
            self.replica.read_soon()  # shows whether the store answers at all
            return False
        return True

    @property
    def _keep_alive_at(self) -> float:
        """On a slow store a keep-alive is always due. The steps into a round go first, as far as the TTL allows."""
        stage, register, presence = self.follower.stage, self.replica.stored, self.presence
        if stage.join is None:
            return presence.keep_alive_at
        if stage.assignment is None and self.lease.is_due(self.replica):
            return presence.keep_alive_after(2)  # the roster, and a write
        # A follower may read the register, its page, and the register again.
        at = presence.keep_alive_after(3) if self.lease.tenure is None else presence.keep_alive_at
        if stage.assignment is not None and register is not None and register.bootstrap is not None:
            return max(at, min(presence.keep_alive_after(1), self.replica.changed_at + self.contact.delay + CONNECTING))
        return presence.keep_alive_after(1) if stage.assignment is not None and stage.assignment.rank == 0 else at

    @property
    def _must_give_up_lease(self) -> bool:
        return self.lease.tenure is not None and not self.lease.is_wanted

    def _tell_joining(self) -> None:
        stage = self.follower.stage
        self.reporter.tell(NodeJoining, addr=self.presence.identity.addr, last_round=stage.last_round)

    def _announce(self) -> Steps[None]:
        if not self.presence.identity.addr:
            yield from self.presence.locate()
            self._tell_joining()
        yield from self.losses.look_on_this_host()
        self.presence.note_lag(lags=self.contact.lags)
        sent = self._clock.monotonic()
        answer = yield from self.presence.announce(self.follower.stage, lead=self.lease.is_wanted)
        if not answer.known:
            self.contact.retry_within(2 * GRACE, sent)
        yield from self._took(answer, sent)

    def _keep_alive(self) -> Steps[None]:
        tenure, stored = self.lease.tenure, self.replica.stored
        if tenure is not None and tenure.roster_age > 2.5 * self.presence.interval + tenure.delay:
            self.lease.decline("its roster is old")  # it is read every two intervals
        sent = self._clock.monotonic()
        group = stored.round_id if stored is not None else ""
        answer = yield from self.presence.keep_alive(group, lead=self.lease.is_wanted)
        if not answer.known:
            self.reporter.note("the backend does not know this node any more; announcing again")
            self.contact.break_off()
            self.follower.claim()
            self.replica.read_soon()
        yield from self._took(answer, sent)

    def _took(self, answer: KeepAliveAnswer, sent: float) -> Steps[None]:
        """Learn what every answer says: whether the store knows this node, who leads, and the register's token."""
        if answer.known:
            self.contact.time_keep_alive(sent, self._clock.monotonic())
            self.contact.kept_alive(sent, self.presence.stretch)
        self.replica.compare(answer.token)
        yield from self.lease.took(leads=answer.leads)
        if self.lease.tenure is not None:
            self.lease.tenure.kept_alive_in(self._clock.monotonic() - sent)

    def _withdraw(self) -> Steps[None]:
        yield from self.lease.end("it withdraws")
        # Only a node of the closed run sets how long its register is kept, not one that was refused.
        known, stored = self.replica.known, self.replica.stored
        end = known.closed if known is not None and (stored is None or stored.life == known.life) else None
        yield from self.presence.withdraw(None if end is None else self._settings.keep_after(end))
        self.contact.break_off()
        self.requests.has_closed = False

    def _leave(self, leave: Leave) -> Steps[None]:
        """Withdraw, and stop. A leader decides once without itself before it goes (rule 9)."""
        yield from self.follower.excuse(leave)
        if self.lease.tenure is not None and self.replica.is_read:
            if self.follower.stage.done and (assignment := self.follower.stage.member_of) is not None:
                self.lease.tenure.finished(assignment.round_id)
            self.lease.tenure.is_interrupted = leave.kind == "interrupted"
            yield from self.lease.resign(self.replica, is_informed=self._is_informed())
            if self._is_closed:
                yield from self.follower.react()  # its last decision may belong in the history
        if self.presence.is_there or self.requests.has_closed:
            yield from self._withdraw()
            if self.replica.known is not None and not self._is_closed:
                with suppress(RendezvousError):
                    yield from note_if_last(self.replica, self.presence, self._chance, self._settings.keep)
        self.reporter.tell(NodeLeft, reason=leave.reason, kind=leave.kind)
        self._is_over = self.has_withdrawn = True

    @property
    def _is_closed(self) -> bool:
        return self.replica.stored is not None and self.replica.stored.closed is not None

    # --- leading -----------------------------------------------------------------------------------------

    def _is_informed(self) -> bool:
        """This node may take the silence of others for their death (rule 3)."""
        now = self._clock.monotonic()
        return self.contact.is_informed(now) and now - self.replica.lost_at > self._settings.rules.ttl

    def _lead(self) -> Steps[None]:
        before, tenure = self.replica.stored, self.lease.tenure
        if tenure is not None and tenure.roster_age > self._settings.rules.interval + tenure.delay:
            yield from tenure.refresh()  # a push may have been lost
        if tenure is not None:
            tenure.may_be_next_job = self.follower.newcomer.may_be_next_job
            tenure.seen_job = self.follower.newcomer.seen_job
        member_ids = yield from self.lease.decide(self.replica, is_informed=self._is_informed())
        if self.reporter.node_id in member_ids:
            self.follower.has_rank(member_ids.index(self.reporter.node_id))
        if member_ids and before is not None and before.closed is not None:
            self.presence.keep_alive_soon()  # the register still has the time to live of the job that had ended
        if member_ids or (self._is_closed and self.replica.stored is not before):
            yield from self.follower.react()

    # --- a register with another run key -------------------------------------------------------------------

    def _waits_for_other_key(self) -> bool:
        """After a failed read: whether this node is new, and the register may be that of a dead job."""
        if self.follower.stage.join is None or self.replica.known is not None:
            return False
        if self._other_key is None and self.replica.has_other_key:
            self._other_key = OtherKey(self._settings, clock=self._clock, chance=self._chance, reporter=self.reporter)
        return self.replica.has_other_key

    def _outwait(self, other_key: OtherKey) -> Steps[bool]:
        """Returns whether the turn goes on."""
        if self.presence.is_there:
            yield from self._withdraw()
        joining = self.follower.stage.join
        if joining is not None and self._clock.monotonic() < other_key.look_at:
            return False
        try:
            if joining is not None and not (yield from other_key.is_free(joining.deadline)):
                return False
        except RendezvousStateError as error:
            self._fail_all(error)
        self._other_key = None
        self.replica.read_soon()
        return True

    # --- what goes wrong ---------------------------------------------------------------------------------

    def _lost_store(self, error: RendezvousConnectionError) -> None:
        now, contact = self._clock.monotonic(), self.contact
        is_repeated = self._failed_call == contact.failed_call or error is self._refused_record
        answers_other_calls = is_repeated and contact.outage_since is None and contact.has_succeeded
        if contact.trouble_since is None:
            self.reporter.note(f"the backend does not answer: {error.message}")
        is_news = contact.failed(self._failed_call, error.message, now)
        self.replica.read_soon()
        if answers_other_calls and self.presence.keep_alive_at > now:
            contact.retry_by(self.presence.keep_alive_at)

        if contact.has_succeeded:
            name, patience = "store_outage_timeout", self._settings.store_outage_timeout
        else:
            name, patience = "connect_timeout", self._settings.connect_timeout
            self.follower.newcomer.begins_in_outage()
        outage = now - self._count_outage_from(error, now)
        is_final = error.permanent and (not self._was_accepted or (error.is_final and not self._has_had_round))
        if is_news:
            is_harmless = answers_other_calls and self.follower.stage.join is None and self._unreported_since is None
            left = 0.0 if is_final or is_harmless else patience - outage
            self._tell_outage(error, left, is_partial=answers_other_calls)

        if is_final:
            self._fail_all(error)
        if outage > patience:
            what = "refused this node" if error.permanent or answers_other_calls else "not answered"
            gone = RendezvousConnectionError(
                f"The {self._settings.backend} backend of run '{self._settings.run_id}' has {what} for "
                f"{outage:.0f} s, longer than {name}; the last cause: {contact.cause.rstrip('.')}. " + see("It waits")
            )
            self.failure = self.reporter.sign(gone)
            self._fail_all(gone)
        if self.leaving is not None and (is_final or not contact.has_succeeded):
            self._is_over = True  # the store refuses this node, or has never heard of it

    @property
    def _has_had_round(self) -> bool:
        return self.replica.known is not None and bool(self.replica.known.round_id)

    def _count_outage_from(self, error: RendezvousConnectionError, now: float) -> float:
        """Return since when the store has been of no use. In two cases, an answer to another call does not help."""
        assert self.contact.outage_since is not None
        times = [self.contact.outage_since]

        # Workers that hang would hold their GPUs for ever.
        if self.follower.stage.needs_leader and self.presence.is_outdated(self.follower.stage):
            self._unreported_since = self._unreported_since or now
            times.append(self._unreported_since)
        else:
            self._forget_unreported()

        # A missing permission keeps the first round from forming, and no job is lost yet.
        if error.permanent and not self._has_had_round:
            times.append(self.contact.failed_call_since)
        return min(times)

    def _forget_unreported(self) -> None:
        if self._unreported_since is not None:
            self._unreported_since = self.failure = None

    def _tell_outage(self, error: RendezvousConnectionError, patience: float, *, is_partial: bool) -> None:
        stage, now = self.follower.stage, self._clock.monotonic()
        if stage.join is not None:
            patience = min(patience, stage.join.due(now) - now)
        at_work = stage.member_of is not None
        facts = {"at_work": at_work, "patience": max(0.0, patience), "is_partial": is_partial}
        self.reporter.tell(StoreLost, error=error.message, **facts)

    def _refuse(self, error: RendezvousStateError) -> None:
        """What is stored is unreadable or contradicts us: fail all pending calls."""
        self.reporter.note(error.message)
        self._fail_all(error)
        if self.leaving is not None and not self.presence.is_there:
            self._is_over = True
        self.contact.retry_within(SLOWEST_RETRY if self.leaving is None else FIRST_RETRY, self._clock.monotonic())

    def _check_deadlines(self) -> None:
        now, since = self._clock.monotonic(), self.contact.outage_since
        self.follower.obey_own_notice()
        if since is not None:
            joining = self.follower.stage.join
            if joining is not None and now >= joining.due(now):
                self.follower.fail(self._unreachable(now - joining.since))
            self.requests.fail(self._unreachable(now - since), due_by=now)
        if self.leaving is not None and now >= self.leave_by and not self._is_over:
            self.reporter.note("left without notifying the other nodes: the backend does not answer")
            self._is_over = True

    def _unreachable(self, waited: float) -> RendezvousConnectionError:
        settings, contact = self._settings, self.contact
        return RendezvousConnectionError(
            f"The {settings.backend} backend of run '{settings.run_id}' could not be reached in "
            f"{waited:.0f} s and {contact.attempts} attempts; the last cause: {contact.cause}"
        )

    def _fail_all(self, error: RendezvousError) -> None:
        self.follower.fail(error)
        self.requests.fail(error)

    def handle_fault(self, error: BaseException, package: str = "rdzv_core") -> None:
        """Tell everybody who waits of a fault in a package's code; :meth:`run` may be begun anew after a while.

        Running workers are left alone, and the node stays known if it can. It stops leading; and if no turn has gone
        well for a TTL, it ends, so that the others can do without it.
        """
        now = self._clock.monotonic()
        fault = RendezvousError(
            f"The rendezvous of run '{self._settings.run_id}' hit an internal error in {package}: "
            f"{type(error).__name__}: {error}. Please report it to the authors of {package}, with the traceback from "
            "the log."
        )
        self._fail_all(fault)
        self.lease.decline("it met a fault of its own")
        self._faulty_since = self._faulty_since or now
        if now - self._faulty_since > self._settings.rules.ttl:
            self.failure, self._is_over = self.reporter.sign(fault), True

    def reject_pending(self) -> None:
        """Refuse the messages that came too late: the session is over."""
        text = f"This node has left run '{self._settings.run_id}'; make a new handler to join again."
        with suppress(IndexError):
            while True:
                message = self.inbox.popleft()
                if isinstance(message, Join | Close | Look):
                    reject(message.promise, self.failure or self.reporter.sign(RendezvousClosedError(text)))
