"""What the register asks of a node: to take its rank in a round, to stay, to go back to the barrier, or to end.

:func:`rdzv_engine.machine.follow.follow` says what the register means; each of its answers has a method here.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

from msgspec import structs

from rdzv_core.errors import (
    RendezvousConnectionError,
    RendezvousDrainedError,
    RendezvousError,
    RendezvousGracefulExitError,
    RendezvousStateError,
    RendezvousVetoError,
)
from rdzv_core.events import (
    CommandDiffers,
    JoinGivenUp,
    NewsRelayed,
    NodeDrained,
    NodeSpare,
    NodeSuperseded,
    RankAssigned,
    RoundCompleted,
    RoundGivenUp,
    RoundPaused,
    RunBeginsAnew,
    RunClosed,
)
from rdzv_engine.machine.follow import (
    PAGE_PATIENCE,
    Answer,
    Assigned,
    BeginAnew,
    Completed,
    Drained,
    Ended,
    GiveUp,
    Mismatch,
    OwnState,
    PageLookup,
    PageState,
    ReadPage,
    Republish,
    Stay,
    Superseded,
    Wait,
    follow,
)
from rdzv_engine.machine.news import News, Trouble
from rdzv_engine.machine.reach import no_connection
from rdzv_engine.machine.register import Bootstrap, DrainKind, Restart, rewritten
from rdzv_engine.machine.report import Notice
from rdzv_engine.node.clock import Clock
from rdzv_engine.node.hosting import Hosting
from rdzv_engine.node.leading import word
from rdzv_engine.node.lease import Lease
from rdzv_engine.node.member_events import MemberEvents
from rdzv_engine.node.newcomer import Newcomer
from rdzv_engine.node.node_lists import read_page
from rdzv_engine.node.orders import (
    Connect,
    Connected,
    Finish,
    Hosted,
    Join,
    Joined,
    Leave,
    Steps,
    WorkerNews,
    reject,
    resolve,
)
from rdzv_engine.node.presence import Presence
from rdzv_engine.node.replica import GRACE, Replica
from rdzv_engine.node.reporter import Reporter
from rdzv_engine.node.restoring import Restorer
from rdzv_engine.node.settings import SessionSettings
from rdzv_engine.node.stage import Joining, Stage
from rdzv_engine.node.workers import Workers, storable

PAGE_RETRY = 0.2
"""Seconds between two tries to read a page that the register names and the store does not show yet."""


class Follower:
    """Does what the register asks for. Nobody else moves this node to another stage."""

    def __init__(
        self,
        settings: SessionSettings,
        *,
        replica: Replica,
        presence: Presence,
        lease: Lease,
        clock: Clock,
        chance: Random,
        reporter: Reporter,
    ) -> None:
        self._node_id = reporter.node_id
        self._settings = settings
        self._replica = replica
        self._presence = presence
        self._lease = lease
        self._clock = clock
        self._chance = chance
        self._reporter = reporter
        self.stage = Stage()
        self.news = News()
        self.last_trouble = Trouble()
        self.newcomer = Newcomer(settings, clock, reporter)
        self._entered = 0
        """The last round that this node has returned from."""
        self._has_seen_loss = False
        """That round has lost a member."""
        self.workers = Workers(clock, reporter)
        self._fatal: RendezvousError | None = None
        """Why this node can never connect to rank 0. The join fails when the others have been told."""
        self._paused_round = ""
        self.paused_until = 0.0
        """When the last pause between two rounds ends."""
        self._page = PageLookup()
        self._hosting = Hosting(replica, chance, reporter)
        self._restorer = Restorer(settings, replica=replica, lease=lease, chance=chance, reporter=reporter)
        self._events = MemberEvents(reporter)

    # --- what users ask for ------------------------------------------------------------------------------

    def join(self, join: Join) -> None:
        """``next_rendezvous()``."""
        self.fail(RendezvousError("Another next_rendezvous() of this handler was called, and replaces this call."))
        now = self._clock.monotonic()
        joining = Joining(promise=join.promise, since=now, deadline=now + join.timeout)
        self.stage = self.workers.end(self.stage).joins(joining)
        self.news = News()
        self._hosting.forget()
        self.obey_own_notice()

    @property
    def waiting(self) -> int:
        """What ``num_nodes_waiting()`` answers."""
        return self.news.waiting

    def report(self, news: WorkerNews | Notice) -> None:
        """Tell the leader about the workers, or that this node leaves."""
        self.stage = self.workers.report(self.stage, news, restart=self.news.restart)
        self.obey_own_notice()

    def vouch(self, ranks: tuple[int, ...]) -> None:
        """Tell the leader that these members live, although their records may expire (rule 8)."""
        if ranks != self.stage.own_report.vouches:
            self.stage = self.stage.reports(replace(self.stage.own_report, vouches=ranks))

    def obey_own_notice(self) -> None:
        """Leave at the barrier. As a member, stop the workers in time, also if leader or store is away (rule 19)."""
        own = self.workers.own_notice
        if own is not None and self.stage.join is not None:
            self._drained(Drained(why=own.reason))
        elif own is not None and self._is_at_work and self.workers.are_out_of_time:
            self.news = News(waiting=1, restart=Restart.REQUEST, reason=own.reason)

    @property
    def _is_at_work(self) -> bool:
        """This node is a member, and nothing has told its workers to stop."""
        return self.stage.member_of is not None and not (self.stage.done or self.waiting or self.news.is_over)

    def excuse(self, leave: Leave) -> Steps[None]:
        """Before a member leaves at a scheduler's request: keep a job without restarts from failing (rule 15)."""
        if leave.kind != "preempted" and self.workers.own_notice is None:
            return
        while (register := self._replica.stored) is not None and register.fails_at_loss and self._page.rank is not None:
            if register.excused or register.closed is not None:
                return
            yield from self._replica.write(rewritten(register, word(self._chance), excused=True))

    def fail(self, error: RendezvousError) -> None:
        """End the join, if there is one, with an error."""
        joining = self.stage.join
        if joining is None:
            return
        self.stage, self._fatal = self.stage.leaves(), None
        self._reporter.note(f"the join ends: {error.message}")
        waited = self._clock.monotonic() - joining.since
        self._reporter.tell(JoinGivenUp, error=type(error).__name__, reason=error.message, waited=waited)
        reject(joining.promise, self._reporter.sign(error))

    def abandon(self) -> None:
        """The join was interrupted: give up the rank, so that the others do not wait for this node."""
        self.fail(RendezvousError("The wait for a round was interrupted."))
        self.stage, self.news = self.stage.leaves(), structs.replace(self.news, waiting=0, restart=None)
        self._reporter.note("the caller was interrupted and no longer waits for a round")

    def finish(self, message: Finish) -> None:
        """The workers have succeeded. If those of all members have, so has the job (rule 15)."""
        self.stage = self.stage.finishes(rejoins=message.rejoins)
        assignment, known = self.stage.member_of, self._replica.known
        if (
            assignment is not None
            and known is not None
            and known.round_id == assignment.round_id
            and message.count >= assignment.world
        ):
            self.news = structs.replace(self.news, outcome=self.news.outcome or "success")

    @property
    def may_depart(self) -> bool:
        """This node has finished, and the others would not take it for lost if it left."""
        assignment, known = self.stage.member_of, self._replica.known
        if assignment is None or known is None or self.news.is_over or self.news.outcome:
            return True
        return assignment.rank in known.finished_ranks

    def claim(self) -> None:
        """Let the record name the round that this node is in."""
        self.stage = self.stage.claims_assignment()

    def extend(self, seconds: float) -> None:
        """Give the join so much time from now on."""
        self.stage = self.stage.waits_until(self._clock.monotonic() + seconds)

    # --- the register ------------------------------------------------------------------------------------

    def react(self) -> Steps[None]:
        """Follow the register until it asks for nothing more."""
        if self._fatal is not None:
            yield from self._report_and_fail(self._fatal)
        for _ in range(16):
            yield from self._restorer.look_for_end()
            self._note_new_round()
            if self._replica.is_read and self.newcomer.see(self._presence.identity, self._replica.stored):
                self._replica.remember(own=True)
            answer = self._ask()
            if isinstance(answer, Assigned | Completed):
                self.newcomer.belongs(answer.assignment.life)
            is_outside = isinstance(answer, Republish | Mismatch) or self.newcomer.may_be_next_job
            if not is_outside and self._restorer.recorded_end is None:
                self._replica.remember()
            if not (yield from self._act(answer)):
                return

    def react_without_store(self) -> None:
        """Follow a register that a peer has sent, as far as that needs no call: stop the workers, or end (rule 8)."""
        self._note_new_round()
        answer = self._ask()
        self._replica.remember()
        must_stop = isinstance(answer, Superseded | Ended) or (isinstance(answer, Stay) and answer.waiting)
        if must_stop and not (self.waiting or self.news.is_over):
            self._reporter.tell(NewsRelayed, addr=self._presence.identity.addr)
        match answer:
            case Stay():
                self._stay(answer)
            case Superseded():
                self._superseded(answer)
            case Ended():
                self._ended(answer)

    def _note_new_round(self) -> None:
        """Begin anew if the register names another round than before."""
        stored, stage = self._replica.stored, self.stage
        if stored is None:
            return
        self._events.tell_drained(stored, self._presence.identity.addr)
        if self._entered and (stored.lost if stored.round == self._entered else stored.follows_loss):
            self._has_seen_loss |= stored.round <= self._entered + 1
        if stored.round_id != self._page.round_id:
            self._page = PageLookup(round_id=stored.round_id, since=self._clock.monotonic())
        if stage.join is not None and stage.assignment is not None and stage.assignment.round_id != stored.round_id:
            self.stage = stage.loses_assignment()

    def _ask(self) -> Answer:
        stage = self.stage
        me = OwnState(
            node_id=self._node_id,
            addr=self._presence.identity.addr,
            rules=self._settings.rules,
            last_round=stage.last_round,
            last_round_id=stage.last_round_id,
            assignment=stage.member_of,
            joining=stage.join is not None,
            may_be_next_job=self.newcomer.may_be_next_job,
            bootstrap_timeout=self._settings.bootstrap_timeout,
            recorded_end=self._restorer.recorded_end,
        )
        return follow(me, self._replica.stored, self._replica.known, self._page, self._clock.monotonic())

    def _act(self, answer: Answer) -> Steps[bool]:
        """Do what the register asks for; returns True if it is to be followed again at once."""
        joining = self.stage.join
        if joining is not None and joining.spare_since is not None and not (isinstance(answer, Wait) and answer.spare):
            self.stage = self.stage.becomes_needed(self._clock.monotonic())
        match answer:
            case ReadPage():
                return (yield from self._read_page(answer))
            case Completed():
                yield from self._connect(answer)
            case Assigned():
                return (yield from self._sit_down(answer))
            case Wait():
                if not (yield from self._is_refused(is_spare=answer.spare)):
                    self._wait(answer)
            case GiveUp():
                self._give_up(answer.round, answer.why)
                return True
            case Stay():
                self._stay(answer)
                yield from self._restorer.publish_pages_again()
            case Superseded():
                self._superseded(answer)
                yield from self._restorer.publish_pages_again()
            case Drained():
                self._drained(answer)
            case Ended():
                self._ended(answer)
            case BeginAnew():
                self._begin_anew(answer)
            case Republish():
                yield from self._restorer.republish(answer)
                return True
            case Mismatch():
                self._reporter.note(answer.why)
                yield from self._is_refused()
        return False

    def wake_at(self) -> list[float | None]:
        """When time alone changes what is to be done."""
        joining, assignment, page = self.stage.join, self.stage.assignment, self._page
        if joining is None:
            own = self.workers.own_notice
            return [own.deadline] if own is not None and self._is_at_work else []
        times = [self._steady_at()] if assignment is None else []
        if joining.spare_since is None and self.stage.is_join_timed:
            times.append(joining.deadline)
        stored = self._replica.stored
        if (look_at := self.newcomer.wake_at) is not None and look_at > self._clock.monotonic():
            times.append(look_at)
        if stored is not None and stored.closed is None and stored.round > self.stage.last_round:
            if page.state is PageState.MISSING:
                times.append(page.retry_at)
            elif assignment is not None and self.stage.address is None:
                times.append(page.since + self._settings.bootstrap_timeout)
        return times

    # --- at the barrier ----------------------------------------------------------------------------------

    def _is_refused(self, *, is_spare: bool = False) -> Steps[bool]:
        """End the join if a live job keeps this node out. A leader ends a dead one, and this node begins anew."""
        register = self._replica.stored
        is_refused = self.stage.join is not None and (yield from self.newcomer.is_refused(register, is_spare=is_spare))
        if is_refused:
            self.fail(self.newcomer.refusal())
        return is_refused

    def _wait(self, answer: Wait) -> None:
        now, joining = self._clock.monotonic(), self.stage.join
        steady_at = self._steady_at()
        if joining is not None and not self.newcomer.may_be_next_job:
            self._note_pause(joining, now)
        if answer.spare and joining is not None and joining.spare_since is None:
            self.stage = self.stage.becomes_spare(now)
            assert self._replica.stored is not None
            admitted_in = steady_at - now if steady_at is not None and not self._settings.policy.segment else None
            if not self.newcomer.is_stranger:
                self._reporter.tell(NodeSpare, round=self._replica.stored.round, admitted_in=admitted_in)
                if self.newcomer.has_run is False:
                    self._reporter.tell(CommandDiffers, round=self._replica.stored.round)
        self._reporter.note(answer.why)
        self._events.tell_restart(self._replica.stored, self.stage.report, is_news=False)
        if steady_at is not None and now >= steady_at:
            self.stage = self.stage.becomes_steady()

    def _steady_at(self) -> float | None:
        """When this newcomer becomes steady (rule 7); None if that would change nothing."""
        register, stage, page = self._replica.stored, self.stage, self._page
        if register is None or register.closed or stage.join is None or stage.steady or self.newcomer.is_stranger:
            return None
        if register.round_id in ("", stage.last_round_id) or register.world >= self._settings.rules.max_nodes:
            return None  # no round to disturb, or a member of it, who counts at once, or no room
        if register.round > stage.last_round and (page.state is not PageState.READ or page.rank is not None):
            return None  # it may be a member yet
        return stage.join.since + self._settings.scale_up_delay

    def _note_pause(self, joining: Joining, now: float) -> None:
        """A pause does not count against the join timeout."""
        register = self._replica.stored
        if register is not None and register.pause and register.round_id != self._paused_round:
            self._paused_round, self.paused_until = register.round_id, now + register.pause
            self.stage = self.stage.waits_until(joining.deadline + register.pause)
            self._reporter.tell(RoundPaused, round=register.round, seconds=register.pause)

    def _begin_anew(self, answer: BeginAnew) -> None:
        self.newcomer.begins_anew()
        self._reporter.note(answer.why)
        if self.stage.after != answer.life:
            self.stage = self.stage.comes_after(answer.life)
            self._reporter.tell(RunBeginsAnew, reason=answer.why)
            stored = self._replica.stored
            if stored is not None and stored.round and (end := stored.closed) and end.by == self._node_id:
                which = {"life": stored.life, "round": stored.round}  # for a member that was only cut off
                self._reporter.record(RunClosed, by=end.by, outcome=end.outcome, reason=end.reason, **which)

    def _read_page(self, answer: ReadPage) -> Steps[bool]:
        now, page, register = self._clock.monotonic(), self._page, self._replica.stored
        assert register is not None
        if page.state is PageState.MISSING and now < page.retry_at:
            return False
        self._reporter.note(answer.why)
        found = yield from read_page(register, self._node_id)
        if found is None:
            retry_at = now + PAGE_RETRY
            if page.state is PageState.MISSING:
                retry_at = min(retry_at, page.since + PAGE_PATIENCE)
            self._page = page.missing(retry_at)
            self._replica.read_soon()
            return False
        rank = found.ranks.get(self._node_id) if found.round_id == register.round_id else None
        self._page = page.found(rank)
        if rank is not None and register.bootstrap is not None and self._clock.monotonic() - now > GRACE:
            # The store may have moved on while the page was read. Without a bootstrap a newer one comes by itself.
            yield from self._replica.read()
        return True

    def has_rank(self, rank: int) -> None:
        """This node has written the pages as leader, and need not read its own."""
        self._note_new_round()
        self._page = self._page.found(rank)

    # --- on the way into a round -------------------------------------------------------------------------

    def _sit_down(self, answer: Assigned) -> Steps[bool]:
        """Returns True if this node has published its store."""
        self._take_assignment(answer)
        self._answer_rollcall()
        return answer.assignment.rank == 0 and (yield from self._hosting.host(answer.assignment))

    def _take_assignment(self, answer: Assigned | Completed, address: Bootstrap | None = None) -> None:
        assignment = answer.assignment
        if assignment != self.stage.assignment:
            self._reporter.tell(RankAssigned, round=assignment.round, rank=assignment.rank, world=assignment.world)
        self.stage = self.stage.sits_down(assignment, address)
        self._reporter.note(answer.why)

    def hosted(self, message: Hosted) -> None:
        """Rank 0's store is open, or could not be opened."""
        if self.stage.join is not None and (error := self._hosting.take(message)) is not None:
            self.fail(_as_rendezvous_error(error))

    def _connect(self, answer: Completed) -> Steps[None]:
        if self.stage.address is None:
            self._take_assignment(answer, answer.bootstrap)
            self.workers.begin(self._replica.changed_at)
            yield Connect(answer.assignment, answer.bootstrap)

    def connected(self, message: Connected) -> None:
        """The store of the round is connected, or could not be."""
        joining, assignment, address, register = (
            self.stage.join,
            self.stage.assignment,
            self.stage.address,
            self._replica.stored,
        )
        if joining is None or assignment is None or address is None or message.round_id != assignment.round_id:
            return
        if register is not None and (register.round_id != assignment.round_id or register.closed is not None):
            return  # too late: the register names another round by now, or is closed
        if message.error is not None:
            self._give_up(
                assignment.round, f"the TCPStore of round {assignment.round} could not be reached: {message.error}"
            )
            self.stage = self.stage.cannot_connect(storable(str(message.error)))
            if isinstance(message.error, RendezvousStateError) or getattr(message.error, "permanent", False):
                self._fatal = _as_rendezvous_error(message.error)
            return
        self.stage = self.stage.enters()
        self.newcomer.has_run = True
        self._events.entered(assignment.round_id)
        follows_loss, self._entered, self._has_seen_loss = self._has_seen_loss, assignment.round, False
        waited = self._clock.monotonic() - joining.since
        place = {
            "round": assignment.round,
            "round_id": assignment.round_id,
            "rank": assignment.rank,
            "world": assignment.world,
        }
        self._reporter.tell(RoundCompleted, **place, waited=waited, addr=self._presence.identity.addr)
        joined = Joined(assignment, message.address or address, message.store, joining.was_spare, follows_loss)
        resolve(joining.promise, joined)

    def _report_and_fail(self, error: RendezvousError) -> Steps[None]:
        """Write the cause into the register: this node's record may be gone before the leader has read it."""
        register = self._replica.stored
        if (
            register is not None
            and register.round == self.stage.last_round
            and not (register.must_restart or register.closed)
        ):
            reason = no_connection(self._presence.identity.addr, self.stage.report.unreachable)
            changes = {"restart": True, "reason": reason, "trouble": Restart.UNREACHABLE}
            yield from self._replica.write(rewritten(register, word(self._chance), **changes))
        self.fail(error)

    def _give_up(self, number: int, why: str) -> None:
        self.stage = self.stage.gives_up(number)
        register = self._replica.stored
        self._hosting.forget()
        self.last_trouble = Trouble(why, register.trouble if register and register.must_restart else None)
        self._reporter.note(f"gives up round {number}: {why}")
        self._reporter.tell(RoundGivenUp, round=number, reason=why)

    # --- in a round --------------------------------------------------------------------------------------

    def _stay(self, answer: Stay) -> None:
        register = self._replica.stored
        assert register is not None
        is_news = bool(answer.waiting and not self.waiting)
        if is_news:
            self.last_trouble = Trouble(answer.why, register.trouble)
        self._events.tell_restart(self._replica.stored, self.stage.report, is_news=is_news)
        self.workers.read_notice(register)
        if answer.waiting or self.stage.done or not self.workers.are_out_of_time:  # else its own notice stops it
            self.news = News(
                waiting=answer.waiting,
                restart=register.restart_kind,
                reason=register.reason if answer.waiting else "",
                is_planned=register.planned,
                outlook=register.outlook,
                unfit=register.unfit,
                outcome=self.news.outcome,
                has_soft_notice=self.workers.is_notice_soft,
            )
        self._answer_rollcall()
        self._reporter.note(answer.why)

    def _answer_rollcall(self) -> None:
        stored = self._replica.stored
        if stored is not None and (stored.rollcall or self._node_id in stored.asked):
            self.claim()

    def _superseded(self, answer: Superseded) -> None:
        assert self.stage.assignment is not None
        if self.waiting == 0 or not self.stage.claims:
            self._reporter.tell(NodeSuperseded, round=self.stage.assignment.round, reason=answer.why)
        self.claim()
        stored, outcome = self._replica.stored, self.news.outcome
        if self.stage.done and stored is not None and stored.life != self.stage.assignment.life:
            outcome = outcome or "ended"  # nobody remembers how
        self.news = News(waiting=1, restart=Restart.LOSS, reason=answer.why, is_over=True, outcome=outcome)
        self._reporter.note(answer.why)

    def _drained(self, answer: Drained) -> None:
        self._reporter.tell(NodeDrained, reason=answer.why)
        kind: type[RendezvousError] = RendezvousGracefulExitError
        if self._settings.fail_when_drained:
            kind = RendezvousVetoError
        elif answer.kind is DrainKind.FAILURES:
            kind = RendezvousDrainedError
        self.fail(kind(f"This node must stay out of run '{self._settings.run_id}': {answer.why}."))

    def _ended(self, answer: Ended) -> None:
        closed, stage, run = answer.closed, self.stage, self._settings.run_id
        assignment, known = stage.member_of, self._replica.known
        self._reporter.note(answer.why)
        stored = self._replica.stored
        if assignment is not None and stored is not None and stored.life != assignment.life:
            self.claim()  # adrift: the next life must not take this node for a newcomer
        if self.news.closed is None:
            which = {"life": known.life, "round": known.round} if known is not None else {}
            self._reporter.tell(RunClosed, by=closed.by, outcome=closed.outcome, reason=closed.reason, **which)
        is_superseded = (
            assignment is not None and known is not None and (known.round_id != assignment.round_id or not known.closed)
        )
        must_stop = assignment is not None and not stage.done and (closed.stops_workers or is_superseded)
        gave_up = known is not None and known.ledger is not None and known.ledger.gave_up
        is_own = assignment is None or known is None or known.life == assignment.life
        outcome = "no progress" if gave_up else closed.outcome if is_own else "ended"
        has_not_run = self.newcomer.is_stranger or (self.newcomer.has_run is False and outcome == "success")
        self.news = News(
            waiting=int(must_stop),
            reason=answer.why,
            is_over=True,
            is_left_behind=is_superseded,
            closed=closed,
            outcome=None if has_not_run else outcome,
        )
        if has_not_run:
            self.fail(self.newcomer.refusal())
        elif answer.spare and not gave_up:
            text = (
                f"This node was a spare of run '{run}', which has ended without it ({closed.outcome}): {closed.reason}."
            )
            self.fail(RendezvousGracefulExitError(text))
        else:
            self.fail(self.news.closed_error(run, self._settings.closed_ttl))


def _as_rendezvous_error(error: Exception) -> RendezvousError:
    if isinstance(error, RendezvousError):
        return error
    return RendezvousConnectionError(f"{type(error).__name__}: {error}")
