"""One node's part in a run: the loop that announces it, follows the register and, when it leads, decides.

Users and watchers only change what is *wanted* or *known*. Each turn of the loop then does what is due, in one order:
say who this node is and that it lives, read what may have changed, follow it, do what users asked for, lead. A call
that fails is due again after a moment, so there is no half-done state. Nothing here blocks, sleeps, or knows a thread.

* The *register* is the one value of a run that all nodes share. It holds the leader's latest decision, and is written
  by compare-and-set. Its *token* identifies one write.
* A *record* is the value that a node writes about itself. It expires unless the node sends keep-alives.
* The *roster* is the list of all live records.
* A *life* is one job under a run id, from its first round to its end.
* A *tenure* is what a node knows and does while it holds the leader's lease.
* An *order* is what the loop yields to its driver, such as a call of the backend (the *store*), or a sleep.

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
from rdzv_engine.node.leading import Tenure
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
    Order,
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
            maintain_record=self._maintain_record,
            withdraw=self._withdraw,
        )
        self._other_key: OtherKey | None = None
        """Set while this node waits for a job with another run key to end."""
        self._was_accepted = False
        """A whole turn has succeeded with this node's record in the store. So its settings are right, and a later
        refusal is an outage: a password is being changed, or a proxy reloads."""
        self._failed_call = ""
        """The name of the last call that has raised an error."""
        self._refused_record: RendezvousConnectionError | None = None
        """Why the store has not taken this member's new record in this turn. The turn goes on with the old one."""
        self._unreported_since: float | None = None
        """Since when the store refuses a record that the leader needs."""
        self._is_over = False
        self._faulty_since: float | None = None
        """Since when each turn has ended with an internal error."""

    # --- the loop ----------------------------------------------------------------------------------------

    def run(self) -> Steps[None]:
        """Yield orders until the node has left. The driver sends back what each order answers, or its error."""
        while not self._is_over:
            try:
                self._take_messages()
                self._act_on_news_from_peers()
                if self._clock.monotonic() >= self.contact.retry_at:
                    yield from self._probe()
                    self._refused_record = None
                    yield from self._track_calls(self._turn())
                    self._end_turn()
            except RendezvousConnectionError as error:
                self._handle_store_error(error)
            except RendezvousStateError as error:
                if not self._try_to_wait_for_other_key():
                    self._handle_state_error(error)

            self._check_deadlines()
            if not self._is_over and not self.inbox:
                yield from self._sleep()

        self._fail_all(RendezvousClosedError(f"This node has left run '{self._settings.run_id}'."))

    def _act_on_news_from_peers(self) -> None:
        """Use what other members have sent on their direct connections. It needs no call of the store (rule 8)."""
        # While the store answers, only its register counts.
        if self.contact.outage_since is not None and self.replica.believe_peers():
            self.follower.react_without_store()

        cut_off_ranks = self.cut_off_members.ranks(self.follower.stage, self._clock.monotonic())
        self.follower.vouch(cut_off_ranks)

    def _probe(self) -> Steps[None]:
        """In a long outage, read first: a keep-alive might renew the lease of a node that hears nothing (rule 11).

        The answer does not end the outage, because the store may still refuse all writes.
        """
        if self.leaving is None and self.contact.is_unanswered(self._clock.monotonic()):
            self._failed_call = "get_state"
            with suppress(RendezvousStateError):  # the turn's own read raises it
                yield from ask(CoordinationBackend.get_state)

    def _turn(self) -> Steps[None]:
        """Do all that is due, once."""
        if self.leaving is not None:
            yield from self._leave(self.leaving)
            return
        if self._other_key is not None:
            is_wait_over = yield from self._wait_for_other_key(self._other_key)
            if not is_wait_over:
                return

        # A "steady" record asks a running round to admit its node. If the run is closed, end the join before the
        # record says that, or the next life would restart to admit this node.
        if self.follower.stage.steady and self._is_closed:
            yield from self.follower.react()
        yield from self._maintain_record()

        if self.replica.is_due:
            yield from self.replica.read()
        yield from self.follower.react()
        if self.replica.is_taken and self.lease.is_wanted:
            self.lease.decline("another job has the run")

        yield from self.requests.answer_all()
        yield from self._end_join_if_timed_out()
        yield from self._lead_if_due()

        if self.losses.has_work:
            yield from self._withdraw_dead_nodes()
        self.presence.answer_if_asked(self.replica.stored)

        # The report may need calls. On a slow store, a log line must not delay a new record.
        if not self.presence.is_outdated(self.follower.stage):
            yield from self._waiting.report()

    def _end_join_if_timed_out(self) -> Steps[None]:
        joining = self.follower.stage.join
        now = self._clock.monotonic()
        if joining is not None and self.follower.stage.is_join_timed and now >= joining.due(now):
            yield from self._join_timeout.give_up()

    def _withdraw_dead_nodes(self) -> Steps[None]:
        dead = yield from self.losses.act()
        if dead and self.lease.tenure is None:
            # One of them may have led. A keep-alive then takes the lease, and the new leader names their hosts.
            self.lease.hosts = {record.node_id: record.addr for record in dead}
            self.presence.keep_alive_soon()

    def _end_turn(self) -> None:
        """After a turn without an exception: raise the error that it has put off, or report that the store is back."""
        self._faulty_since = None
        if self._refused_record is not None:
            self._failed_call = "announce"
            raise self._refused_record

        if self.presence.is_announced:
            self._was_accepted = True
        self._forget_unreported()

        seconds = self.contact.end_trouble(self._clock.monotonic())
        if seconds is not None:
            self.reporter.note(f"the backend answers again after {seconds:.1f} s")
            self.reporter.emit(StoreBack, outage=seconds)

    def _track_calls(self, steps: Steps[None]) -> Steps[None]:
        """Like ``yield from steps``, but note which calls the store has answered, and which have failed."""
        answer: object = None
        error: RendezvousError | None = None
        while True:
            try:
                order = steps.throw(error) if error is not None else steps.send(answer)
            except StopIteration:
                return
            answer = None
            error = None
            self.trace.add(order)

            sent = self._clock.monotonic()
            if self._is_too_late_for(order, sent):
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
                    self._note_answer(order.name, sent)

    def _is_too_late_for(self, order: Order, now: float) -> bool:
        """When the time to leave is over, a node only withdraws: without that, the others would wait for its TTL."""
        if self.leaving is None or now <= self.leave_by:
            return False
        return isinstance(order, Call) and order.name != "withdraw"

    def _note_answer(self, call: str, sent: float) -> None:
        ends_outage = self.contact.answered(call, sent, self._clock.monotonic())
        if not ends_outage:
            return

        self.replica.read_soon()  # this node may have missed a push
        if self._unreported_since is None:  # else the store still refuses a record that the leader needs
            self.failure = None

    def _sleep(self) -> Steps[None]:
        """Sleep until a turn is needed."""
        sleep = Sleep(self._wake_at())
        yield sleep

        # Entering a round needs no turn if the register has no news for its members. So the user returns sooner.
        has_only_connected = len(self.inbox) == 1 and isinstance(self.inbox[0], Connected)
        if has_only_connected:
            self._take_messages()
            register = self.replica.stored
            is_member = self.follower.stage.member_of is not None
            if is_member and register is not None and register.is_quiet:
                yield sleep

    def _wake_at(self) -> float | None:
        """Return when the next turn is due; None if only a message can make it due."""
        now = self._clock.monotonic()
        if now < self.contact.retry_at:
            return self.contact.retry_at  # the pause after a failed call
        if self._other_key is not None and self.leaving is None:
            return self._other_key.look_at  # during that wait, a turn does nothing else
        if self.presence.is_outdated(self.follower.stage) or self._must_give_up_lease:
            return now  # found out in this turn; the next one begins with it

        times = [
            self._waiting.report_at,
            self.replica.read_at,
            self.cut_off_members.wake_at(),
            self.lease.wake_at(self.replica),
            *self.follower.wake_at(),
        ]
        if self.presence.is_announced:
            times.append(self._keep_alive_at)
        if self.losses.has_work:
            times += self.losses.wake_at()
        if self.leaving is not None:
            times.append(self.leave_by)
        return min([at for at in times if at is not None], default=None)

    # --- messages ----------------------------------------------------------------------------------------

    def _take_messages(self) -> None:
        """Hand each message to the part that owns its facts. This makes no call: the next turn does."""
        while self.inbox:
            message = self.inbox.popleft()
            now = self._clock.monotonic()
            self.trace.add(message)
            match message:
                case StateSeen():
                    self.replica.saw(message)
                case Connected():
                    self.follower.connected(message)
                case Hosted():
                    self.follower.hosted(message)
                case Join():
                    self._take_join(message)
                case Abandon():
                    self.follower.abandon()
                case Leave():
                    self._take_leave(message, now)
                case Close() | Look():
                    self.requests.pending[message] = now + message.timeout
                case Finish():
                    self.follower.finish(message)
                case Nudge():
                    # A leader may have gone; or the register was lost. A keep-alive finds out either.
                    self.presence.keep_alive_soon(self._chance.random() * GRACE)
                case RosterSeen():
                    self._take_roster(message)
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

    def _take_join(self, join: Join) -> None:
        self.follower.join(join)
        self.contact.begin_join()
        if self.presence.identity.addr:  # else the event follows when the address is known
            self._emit_joining()

    def _take_leave(self, leave: Leave, now: float) -> None:
        # An interrupt counts as a stop of the job, unless the job had ended or was failing before it.
        news = self.follower.news
        was_ending = news.closed is not None or news.is_failing
        if leave.kind == "interrupted" and was_ending:
            leave = Leave(leave.reason, leave.timeout)

        # The first request gives the reason, and the last one the deadline.
        if self.leaving is None:
            self.leaving = leave
        self.leave_by = now + leave.timeout
        self.contact.retry_by(now)

    def _take_roster(self, message: RosterSeen) -> None:
        tenure = self.lease.tenure
        if tenure is None:
            return  # only a leader needs it

        tenure.saw_roster(message.roster, message.at)
        self.lease.roster_changed()
        if not tenure.sees_itself:
            self.presence.keep_alive_soon()  # the store has lost our record

    # --- this node in the store --------------------------------------------------------------------------

    def _maintain_record(self) -> Steps[None]:
        """Announce, renew or withdraw this node's record, whichever is due."""
        if self.presence.is_outdated(self.follower.stage):
            if self.follower.stage.is_idle:
                yield from self._withdraw()
            else:
                yield from self._try_to_announce()

        # A keep-alive is also how a leader gives its lease up.
        is_keep_alive_due = self._clock.monotonic() >= self._keep_alive_at or self._must_give_up_lease
        if not self.presence.is_announced or not is_keep_alive_due:
            return
        self.lease.give_way_if_slow(self.presence.identity.addr, self.contact)

        # The record says whether this node's calls are slow, so that a slow leader can find a faster node (rule 11).
        if self.contact.lags != self.presence.identity.lags:
            self.follower.claim()  # each record that a member writes during a round names that round
            if (yield from self._try_to_announce()):
                return  # a new record renews this node too
        yield from self._keep_alive()

    def _try_to_announce(self) -> Steps[bool]:
        """Write the new record. Return False if a member must go on with its old one, as on a full store.

        A store that may be stale refuses the keep-alive too. That ends each turn before a read, so it is an outage.
        """
        if self._refused_record is not None:
            return False  # one try in each turn

        try:
            yield from self._announce()
        except RendezvousConnectionError as error:
            # Only a member has running workers to protect, and only a record that the store has can be renewed.
            if self.follower.stage.member_of is None or not self.presence.can_keep_old_record:
                raise
            self._refused_record = error
            self.replica.read_soon()  # shows whether the store answers at all
            return False
        return True

    @property
    def _keep_alive_at(self) -> float:
        """When to send the next keep-alive.

        On a slow store one is always due. So the calls that lead into a round go first, as far as the TTL allows.
        """
        stage = self.follower.stage
        presence = self.presence
        if stage.join is None:
            return presence.keep_alive_at
        if stage.assignment is None and self.lease.is_due(self.replica):
            return presence.keep_alive_after(calls=2)  # a leader reads the roster, and writes the round

        # A node that does not lead may read the register, the page that has its rank, and the register again.
        usual = presence.keep_alive_after(calls=3) if self.lease.tenure is None else presence.keep_alive_at
        if stage.assignment is None:
            return usual

        # The address of rank 0's store is known. A keep-alive would keep the user waiting once the node is connected.
        register = self.replica.stored
        if register is not None and register.bootstrap is not None:
            connected_by = self.replica.changed_at + self.contact.delay + CONNECTING
            return max(usual, min(presence.keep_alive_after(calls=1), connected_by))

        if stage.assignment.rank == 0:
            return presence.keep_alive_after(calls=1)  # all members wait until it writes that address
        return usual

    @property
    def _must_give_up_lease(self) -> bool:
        return self.lease.tenure is not None and not self.lease.is_wanted

    def _emit_joining(self) -> None:
        stage = self.follower.stage
        self.reporter.emit(NodeJoining, addr=self.presence.identity.addr, last_round=stage.last_round)

    def _announce(self) -> Steps[None]:
        if not self.presence.identity.addr:  # the first record of this node
            yield from self.presence.locate()
            self._emit_joining()
        yield from self.losses.look_on_this_host()

        self.presence.note_lag(lags=self.contact.lags)
        sent = self._clock.monotonic()
        answer = yield from self.presence.announce(self.follower.stage, lead=self.lease.is_wanted)
        if not answer.known:
            # The store has a newer withdrawal of this node. Without a pause, the retries would flood it.
            self.contact.retry_within(2 * GRACE, sent)
        yield from self._apply_answer(answer, sent)

    def _keep_alive(self) -> Steps[None]:
        # A leader reads the roster every two intervals. If that has failed, it must not keep the lease (rule 11).
        tenure = self.lease.tenure
        if tenure is not None and tenure.roster_age > 2.5 * self.presence.interval + tenure.delay:
            self.lease.decline("its roster is old")

        stored = self.replica.stored
        round_id = stored.round_id if stored is not None else ""
        sent = self._clock.monotonic()
        answer = yield from self.presence.keep_alive(round_id, lead=self.lease.is_wanted)

        if not answer.known:
            # The record has expired, or was lost. Without a claim of its round, this node would look new (rule 2).
            self.reporter.note("the backend does not know this node any more; announcing again")
            self.contact.forget_keep_alives()
            self.follower.claim()
            self.replica.read_soon()
        yield from self._apply_answer(answer, sent)

    def _apply_answer(self, answer: KeepAliveAnswer, sent: float) -> Steps[None]:
        """Learn what every answer says: whether the store knows this node, who leads, and the register's token."""
        if answer.known:
            self.contact.time_keep_alive(sent, self._clock.monotonic())
            self.contact.kept_alive(sent, self.presence.stretch)
        self.replica.compare(answer.token)

        yield from self.lease.update(leads=answer.leads)
        if self.lease.tenure is not None:
            self.lease.tenure.time_keep_alive(self._clock.monotonic() - sent)

    def _withdraw(self) -> Steps[None]:
        yield from self.lease.end("it withdraws")
        yield from self.presence.withdraw(self._time_to_keep_closed_run())
        self.contact.forget_keep_alives()
        self.requests.has_closed = False

    def _time_to_keep_closed_run(self) -> float | None:
        """Return for how many seconds the store is to keep the closed run; None if this node does not set that."""
        known = self.replica.known
        stored = self.replica.stored

        # Only a node of the closed job sets it. One that was refused must not keep the run closed for longer (rule 10).
        if known is None or known.closed is None:
            return None
        if stored is not None and stored.life != known.life:
            return None  # the next job has the run by now
        return self._settings.keep_after(known.closed)

    def _leave(self, leave: Leave) -> Steps[None]:
        """Withdraw, and end the loop."""
        yield from self.follower.excuse(leave)
        if self.lease.tenure is not None and self.replica.is_read:
            yield from self._resign(self.lease.tenure, leave)

        # A node that has closed the run withdraws even without a record: that call sets how long the run is kept.
        if self.presence.is_announced or self.requests.has_closed:
            yield from self._withdraw()

            # If this was the last node of an open run, no leader is left to write that all members have gone.
            if self.replica.known is not None and not self._is_closed:
                with suppress(RendezvousError):
                    yield from note_if_last(self.replica, self.presence, self._chance, self._settings.keep)

        self.reporter.emit(NodeLeft, reason=leave.reason, kind=leave.kind)
        self._is_over = True
        self.has_withdrawn = True

    @property
    def _is_closed(self) -> bool:
        return self.replica.stored is not None and self.replica.stored.closed is not None

    # --- leading -----------------------------------------------------------------------------------------

    def _is_informed(self) -> bool:
        """This node may take silence for death: for a TTL it has had contact, and no data was lost (rule 3)."""
        now = self._clock.monotonic()
        return self.contact.is_informed(now) and now - self.replica.lost_at > self._settings.rules.ttl

    def _lead_if_due(self) -> Steps[None]:
        if self.lease.is_due(self.replica) and self._clock.monotonic() >= self._keep_alive_at:
            yield from self._maintain_record()  # on a slow store, the record would not outlast the decision
        if self.lease.is_due(self.replica):  # that keep-alive may have lost the lease
            yield from self._lead()

    def _lead(self) -> Steps[None]:
        """Decide once as the leader, and follow the decision."""
        before = self.replica.stored
        tenure = self.lease.tenure
        if tenure is not None:
            if tenure.roster_age > self._settings.rules.interval + tenure.delay:
                yield from tenure.refresh()  # a push may have been lost
            tenure.may_be_next_job = self.follower.newcomer.may_be_next_job
            tenure.seen_job = self.follower.newcomer.seen_job

        member_ids = yield from self.lease.decide(self.replica, is_informed=self._is_informed())
        has_formed_round = bool(member_ids)
        has_closed_run = self._is_closed and self.replica.stored is not before

        if self.reporter.node_id in member_ids:
            self.follower.set_own_rank(member_ids.index(self.reporter.node_id))
        if has_formed_round and before is not None and before.closed is not None:
            self.presence.keep_alive_soon()  # the register still has the time to live of the job that had ended
        if has_formed_round or has_closed_run:
            yield from self.follower.react()  # a leader waits for no push of its own write

    def _resign(self, tenure: Tenure, leave: Leave) -> Steps[None]:
        """Decide once more, without this node, so that the others need not wait for a new leader (rule 9)."""
        # A member that has finished is not lost when it leaves, even if its record does not say that yet.
        assignment = self.follower.stage.member_of
        if self.follower.stage.done and assignment is not None:
            tenure.note_own_finish(assignment.round_id)
        tenure.is_interrupted = leave.kind == "interrupted"

        yield from self.lease.resign(self.replica, is_informed=self._is_informed())
        if self._is_closed:
            yield from self.follower.react()  # its last decision may belong in the history

    # --- a register with another run key -------------------------------------------------------------------

    def _try_to_wait_for_other_key(self) -> bool:
        """After a failed read: wait if the register has another run key, since its job may be dead.

        Returns whether this node waits. Only a new node does, while it joins.
        """
        is_new_node = self.follower.stage.join is not None and self.replica.known is None
        if not is_new_node or not self.replica.has_other_key:
            return False

        if self._other_key is None:
            self._other_key = OtherKey(self._settings, clock=self._clock, chance=self._chance, reporter=self.reporter)
        return True

    def _wait_for_other_key(self, other_key: OtherKey) -> Steps[bool]:
        """Check, if that is due, whether the job with another run key has gone. Return whether the wait is over."""
        if self.presence.is_announced:
            yield from self._withdraw()  # so each record that stays belongs to the other job

        joining = self.follower.stage.join
        if joining is not None:  # else nobody waits any more
            if self._clock.monotonic() < other_key.look_at:
                return False
            try:
                if not (yield from other_key.is_free(joining.deadline)):
                    return False
            except RendezvousStateError as error:  # the other job lives, or the join has timed out
                self._fail_all(error)

        self._other_key = None
        self.replica.read_soon()
        return True

    # --- what goes wrong ---------------------------------------------------------------------------------

    def _handle_store_error(self, error: RendezvousConnectionError) -> None:
        """A call has failed: plan the retry, warn, and give up if a retry cannot help or the time is over."""
        now = self._clock.monotonic()
        contact = self.contact

        # The same call has failed again, and another was answered in between. A full store reads, but refuses writes.
        is_repeated = self._failed_call == contact.failed_call or error is self._refused_record
        answers_other_calls = is_repeated and contact.outage_since is None and contact.has_succeeded

        if contact.trouble_since is None:  # the first failure
            self.reporter.note(f"the backend does not answer: {error.message}")
        must_warn = contact.failed(self._failed_call, error.message, now)
        self.replica.read_soon()
        if answers_other_calls and self.presence.keep_alive_at > now:
            contact.retry_by(self.presence.keep_alive_at)  # the pause must not delay a keep-alive that would work

        if contact.has_succeeded:
            option = "store_outage_timeout"
            timeout = self._settings.store_outage_timeout
        else:
            option = "connect_timeout"
            timeout = self._settings.connect_timeout
            self.follower.newcomer.note_start_in_outage()
        outage = now - self._count_outage_from(error, now)
        is_final = self._is_final(error)

        if must_warn:
            # If no join and no report depends on the refused call, the node will not give up. So it names no time.
            is_harmless = answers_other_calls and self.follower.stage.join is None and self._unreported_since is None
            time_left = 0.0 if is_final or is_harmless else timeout - outage
            self._emit_store_lost(error, time_left, is_partial=answers_other_calls)

        if is_final:
            self._fail_all(error)
        if outage > timeout:
            self._give_up_on_store(outage, option, is_refused=error.permanent or answers_other_calls)
        if self.leaving is not None and (is_final or not contact.has_succeeded):
            self._is_over = True  # the store refuses this node, or has never heard of it

    def _is_final(self, error: RendezvousConnectionError) -> bool:
        """Whether this error ends the node at once. Once a job runs, each refusal is only an outage (rule 13)."""
        if not error.permanent:
            return False
        if not self._was_accepted:
            return True  # such as a wrong password at the start

        # The store refuses this very request, such as a value that is too large. No job is lost before the first round.
        return error.is_final and not self._has_had_round

    @property
    def _has_had_round(self) -> bool:
        return self.replica.known is not None and bool(self.replica.known.round_id)

    def _count_outage_from(self, error: RendezvousConnectionError, now: float) -> float:
        """Return when the outage began. In two cases, an answer to another call has not ended it."""
        assert self.contact.outage_since is not None
        times = [self.contact.outage_since]

        # The leader does not learn that this node's workers have ended or hang. They would hold their GPUs for ever.
        if self.follower.stage.needs_leader and self.presence.is_outdated(self.follower.stage):
            if not self._unreported_since:
                self._unreported_since = now
            times.append(self._unreported_since)
        else:
            self._forget_unreported()

        # A missing permission keeps the first round from forming, and no job is lost yet.
        if error.permanent and not self._has_had_round:
            times.append(self.contact.failed_call_since)
        return min(times)

    def _forget_unreported(self) -> None:
        """The leader has this node's record, or does not need it any more. So that is no cause for a failure."""
        if self._unreported_since is not None:
            self._unreported_since = None
            self.failure = None

    def _emit_store_lost(self, error: RendezvousConnectionError, time_left: float, *, is_partial: bool) -> None:
        stage = self.follower.stage
        now = self._clock.monotonic()
        if stage.join is not None:
            time_left = min(time_left, stage.join.due(now) - now)  # the join may time out first

        self.reporter.emit(
            StoreLost,
            error=error.message,
            at_work=stage.member_of is not None,
            patience=max(0.0, time_left),
            is_partial=is_partial,
        )

    def _give_up_on_store(self, outage: float, option: str, *, is_refused: bool) -> None:
        """The outage has lasted longer than ``option`` allows: fail the pending calls of users, and their next one."""
        what = "refused this node" if is_refused else "not answered"
        error = RendezvousConnectionError(
            f"The {self._settings.backend} backend of run '{self._settings.run_id}' has {what} for "
            f"{outage:.0f} s, longer than {option}; the last cause: {self.contact.cause.rstrip('.')}. "
            + see("It waits")
        )
        self.failure = self.reporter.add_context(error)
        self._fail_all(error)

    def _handle_state_error(self, error: RendezvousStateError) -> None:
        """What is stored is unreadable or contradicts us: fail all pending calls."""
        self.reporter.note(error.message)
        self._fail_all(error)
        if self.leaving is not None and not self.presence.is_announced:
            self._is_over = True  # nothing is left to withdraw

        # The next turn would meet the same data, unless it only withdraws.
        pause = SLOWEST_RETRY if self.leaving is None else FIRST_RETRY
        self.contact.retry_within(pause, self._clock.monotonic())

    def _check_deadlines(self) -> None:
        """End what has run out of time. This makes no call, so it also works during an outage."""
        now = self._clock.monotonic()
        outage_since = self.contact.outage_since
        self.follower.obey_own_notice()

        # While the store answers, a turn ends these waits, and can say more about the cause.
        if outage_since is not None:
            joining = self.follower.stage.join
            if joining is not None and now >= joining.due(now):
                self.follower.fail(self._unreachable_error(now - joining.since))
            self.requests.fail(self._unreachable_error(now - outage_since), due_by=now)

        if self.leaving is not None and now >= self.leave_by and not self._is_over:
            self.reporter.note("left without notifying the other nodes: the backend does not answer")
            self._is_over = True

    def _unreachable_error(self, waited: float) -> RendezvousConnectionError:
        return RendezvousConnectionError(
            f"The {self._settings.backend} backend of run '{self._settings.run_id}' could not be reached in "
            f"{waited:.0f} s and {self.contact.attempts} attempts; the last cause: {self.contact.cause}"
        )

    def _fail_all(self, error: RendezvousError) -> None:
        self.follower.fail(error)
        self.requests.fail(error)

    def handle_fault(self, error: BaseException, package: str = "rdzv_core") -> None:
        """Fail all pending calls after a bug in a package's code. :meth:`run` may be started again after a while.

        Running workers are left alone, and the node keeps its record if it can. It stops leading; and if no turn has
        succeeded for a TTL, it ends, so that the others can do without it.
        """
        now = self._clock.monotonic()
        fault = RendezvousError(
            f"The rendezvous of run '{self._settings.run_id}' hit an internal error in {package}: "
            f"{type(error).__name__}: {error}. Please report it to the authors of {package}, with the traceback from "
            "the log."
        )
        self._fail_all(fault)
        self.lease.decline("it met a fault of its own")

        if not self._faulty_since:
            self._faulty_since = now
        if now - self._faulty_since > self._settings.rules.ttl:
            self.failure = self.reporter.add_context(fault)
            self._is_over = True

    def reject_pending(self) -> None:
        """Refuse the messages that came too late: the session is over."""
        text = f"This node has left run '{self._settings.run_id}'; make a new handler to join again."
        with suppress(IndexError):  # another thread may empty the inbox at the same time
            while True:
                message = self.inbox.popleft()
                if isinstance(message, Join | Close | Look):  # only these have a caller that waits
                    reject(message.promise, self.failure or self.reporter.add_context(RendezvousClosedError(text)))
