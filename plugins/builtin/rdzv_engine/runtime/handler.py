"""The rendezvous handler that users and agents call: API calls become messages to the session.

No method here does I/O. The runner's threads do; the caller waits for a promise, so that an exception raised by a
signal handler can come out of any line without leaving a half-read answer or a held lock behind.
"""

from __future__ import annotations

import atexit
import logging
import math
import os
import socket
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from rdzv_core._old.overrides import Extensible, gained
from rdzv_core.api import (
    Candidate,
    JoinedRound,
    Observers,
    Placed,
    PlacementHook,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousParameters,
    RendezvousSettings,
    RendezvousStoreInfo,
    RendezvousTimeout,
    read_run_id,
)
from rdzv_core.backend import CoordinationBackend, RendezvousBackend
from rdzv_core.discovery.extras import name_release
from rdzv_core.endpoint import Endpoint, read_local_addr
from rdzv_core.errors import RendezvousError, RendezvousTimeoutError, RendezvousVetoError
from rdzv_core.events import Event, JoinVetoed, LeaveKind, ProgressResumed
from rdzv_core.options import (
    HANDLER_OPTIONS,
    Option,
    OptionValues,
    describe,
    doubts,
    join_timeout_of,
    read_options,
)
from rdzv_core.options.handler import ttl_of
from rdzv_core.options.option import LONGEST
from rdzv_core.options.reading import for_handler, set_for_launcher
from rdzv_core.text import mask_secrets
from rdzv_engine.machine.news import News, Trouble, must_leave_unfit
from rdzv_engine.machine.register import Unfit
from rdzv_engine.machine.report import Notice, Stall, Standstill
from rdzv_engine.node.contact import REMINDER
from rdzv_engine.node.orders import (
    Abandon,
    CheckFailed,
    Close,
    Finish,
    Join,
    Joined,
    Leave,
    Look,
    Message,
    Promise,
    WorkerNews,
    WorkersCounted,
    WorkersEnded,
    WorkersPaced,
    WorkersSaved,
    WorkersStalled,
)
from rdzv_engine.node.workers import Deadline, storable
from rdzv_engine.runtime import slurm
from rdzv_engine.runtime.bootstrap import TCPBootstrap, shares_agent_store
from rdzv_engine.runtime.building import build_runner
from rdzv_engine.runtime.promises import Reply
from rdzv_engine.runtime.runner import Runner
from rdzv_engine.runtime.signed import SignedBackend
from rdzv_engine.wire import read_failure

if TYPE_CHECKING:
    from typing_extensions import Self

__all__ = ["DynamicRendezvousHandler", "create_handler", "open_handler"]

logger = logging.getLogger("rdzv_core.dynamic")

T = TypeVar("T")

LEAVE_SECONDS = 2.0
"""Seconds that leaving may take when the process is about to end."""

FINISH_PAUSE = 0.01
"""Seconds between two looks at what the session knows of the end."""

RECHECK_SECONDS = 2.0
"""Seconds after which a node that waits asks its hooks again."""

SHARED_FAULT = "Most hosts fail their checks, so this one stays, and waits up to %.0f s for that to pass: %s."

SLACK_SECONDS = 5.0
"""Seconds beyond a deadline after which the session itself must be stuck."""


class _Default(int):
    """The value of an argument that the caller has not given."""


_INTERVAL, _ATTEMPTS = _Default(5), _Default(3)


class DynamicRendezvousHandler(RendezvousHandler, Extensible):
    """A node's handler in an elastic run. Build it with :meth:`from_backend` or :func:`create_handler`.

    One instance is one node: it has an id of its own, and threads that start with the first call and end with
    :meth:`shutdown`, with the last reference to the handler, or with the process; each of these withdraws the node.

    Attributes:
        endpoint: Where the store is; None if the backend has none.
        options: The options of the handler and of hook plugins, as they were understood.
        round: The number of the round that this node last returned from; 0 before the first.
        follows_loss: The round that this node was in before that one has lost a member.
    """

    def __init__(
        self, runner: Runner, *, settings: RendezvousSettings, endpoint: Endpoint | None, options: OptionValues
    ) -> None:
        self._runner = runner
        self._session = runner.session
        self._settings = settings
        self.endpoint = endpoint
        self.options = options
        self._before_join: list[Callable[[str, str], str | None]] = []
        self._after_join: list[Callable[[str, str, JoinedRound], str | None]] = []
        self._placements: tuple[PlacementHook, ...] = ()
        self.round = 0
        self.follows_loss = False
        self._own_notice: Deadline | None = None
        self._joined_well = False
        self._unfollowed = set_for_launcher(options)
        self._finalizer = weakref.finalize(self, _withdraw_at_exit, runner)
        self._finalizer.atexit = False
        _runners.add(runner)

    @classmethod
    def from_backend(
        cls,
        run_id: str,
        store: Any,
        backend: RendezvousBackend,
        min_nodes: int,
        max_nodes: int,
        local_addr: str | None = None,
        timeout: RendezvousTimeout | None = None,
        keep_alive_interval: float = _INTERVAL,
        keep_alive_max_attempt: int = _ATTEMPTS,
        *,
        options: Mapping[str, Any] | None = None,
        endpoint: Endpoint | None = None,
        stores: TCPBootstrap | None = None,
    ) -> DynamicRendezvousHandler:
        """Make a handler over ``backend``. Options that are not given are read from the environment.

        Args:
            run_id: The run that the node is to join.
            store: A c10d ``Store`` to return, scoped per round; None for a new TCPStore of rank 0 each round.
            backend: Level 1 or 2; a level-1 backend is wrapped in :class:`rdzv_core.RegisterCoordination`.
            min_nodes: The fewest nodes that make a round.
            max_nodes: The most nodes in a round.
            local_addr: Where other nodes reach this one; None finds the address that leads to the store.
            timeout: Join, last call, close and heartbeat.
            keep_alive_interval: Seconds between keep-alives.
            keep_alive_max_attempt: Missed keep-alives after which a node counts as dead; at least 3.
            options: More of :data:`rdzv_core.options.HANDLER_OPTIONS`, by name.
            endpoint: Where the store is, to find the local address by; None if it has no address.
            stores: Opens and connects the stores of rounds; None for TCPStores.

        Raises:
            ValueError: A number is out of range, or an option is wrong.
        """
        numbers = {"keep_alive_interval": keep_alive_interval, "keep_alive_max_attempt": keep_alive_max_attempt}
        given: dict[str, Any] = {name: value for name, value in numbers.items() if not isinstance(value, _Default)}
        if timeout is not None:
            given |= {f"{step}_timeout": getattr(timeout, step) for step in ("join", "last_call", "close", "heartbeat")}
        values = read_options(HANDLER_OPTIONS, config={**given, **(options or {})}, environ=os.environ)
        for doubt in values.warnings:
            logger.warning("run '%s': %s", run_id, doubt)
        return cls.with_options(
            values, backend, run_id, min_nodes, max_nodes, local_addr, store=store, endpoint=endpoint, stores=stores
        )

    @classmethod
    @gained("node_id")
    def with_options(
        cls,
        values: OptionValues,
        backend: RendezvousBackend,
        run_id: str,
        min_nodes: int,
        max_nodes: int,
        local_addr: str | None = None,
        *,
        store: Any = None,
        endpoint: Endpoint | None = None,
        stores: TCPBootstrap | None = None,
        node_id: str | None = None,
    ) -> Self:
        """Make a handler from options that were read before; see :meth:`from_backend`."""
        run_id, local_addr = read_run_id(run_id), read_local_addr(local_addr)
        if not run_id:
            raise ValueError("The run id must be a non-empty string.")
        values = for_handler(values)
        runner = build_runner(
            values,
            backend,
            run_id,
            min_nodes,
            max_nodes,
            local_addr or "",
            store=store,
            endpoint=endpoint,
            stores=stores,
            node_id=node_id,
        )
        settings = RendezvousSettings(
            run_id,
            min_nodes,
            max_nodes,
            RendezvousTimeout(
                join=timedelta(seconds=join_timeout_of(values)),
                last_call=timedelta(seconds=values["last_call_timeout"]),
                close=timedelta(seconds=values["close_timeout"]),
                heartbeat=timedelta(seconds=values["heartbeat_timeout"]),
            ),
            keep_alive_interval=timedelta(seconds=values["keep_alive_interval"]),
            keep_alive_max_attempt=values["keep_alive_max_attempt"],
        )
        return cls(runner, settings=settings, endpoint=endpoint, options=values)

    # --- torch's interface -------------------------------------------------------------------------------

    @property
    def settings(self) -> RendezvousSettings:
        """The settings of this handler."""
        return self._settings

    @property
    def use_agent_store(self) -> bool:
        """Whether workers may use the returned store; see ``TORCH_DISABLE_SHARE_RDZV_TCP_STORE``."""
        return shares_agent_store()

    def get_backend(self) -> str:
        """The name of the backend."""
        return self._session.reporter.backend

    def get_run_id(self) -> str:
        """The id of the run."""
        return self._settings.run_id

    @gained("timeout")
    def next_rendezvous(self, timeout: float | None = None) -> RendezvousInfo:
        """Go to the barrier, and return when a round has completed with this node.

        Args:
            timeout: Seconds to wait; None for ``join_timeout``.

        Raises:
            RendezvousClosedError: The run is closed.
            RendezvousGracefulExitError: This node was a spare, and the run has been closed.
            RendezvousTimeoutError: No round completed with this node within the join timeout.
            RendezvousConnectionError: The store could not be reached.
            RendezvousStateError: What is stored cannot be read, or the run uses other settings.
            RendezvousVetoError: A hook keeps this node out.
        """
        self._joined_well = False
        while self._unfollowed:
            said = "run '%s': Option '%s' needs a launcher, such as torchrun. This program uses the handler alone."
            logger.warning(said, self.get_run_id(), self._unfollowed.pop(0))
        limit = self._settings.timeout.join.total_seconds() if timeout is None else timeout
        self._ask_before_joining(limit)
        try:
            joined: Joined = self._ask(partial(Join, limit))
            self._ask_after_joining(joined)
        except RendezvousTimeoutError as error:
            if isinstance(self.backend, SignedBackend) and self.backend.doubt:
                raise self._session.reporter.sign(RendezvousTimeoutError(f"{error} {self.backend.doubt}")) from None
            raise
        except RendezvousError:
            raise
        except BaseException:  # out of a signal handler, such as Ctrl-C
            self.abandon()
            raise
        self._joined_well = True
        seat, address = joined.seat, joined.address
        self._runner.export_key(seat)
        self.round, self.follows_loss = seat.round, joined.follows_loss
        return RendezvousInfo(joined.store, seat.rank, seat.world, RendezvousStoreInfo(address.addr, address.port))

    def is_closed(self) -> bool:
        """Read the register, and say whether the run is closed."""
        timeout = self._settings.timeout.heartbeat.total_seconds()
        return bool(self._ask(partial(Look, timeout), timeout))

    @gained("reason")
    def set_closed(self, reason: str = "set_closed() was called") -> None:
        """Close the run for everybody, whatever round it is in. The others are told the ``reason``."""
        timeout = self.options["close_timeout"]
        self._ask(partial(Close, "closed", mask_secrets(reason), False, timeout), timeout)

    def num_nodes_waiting(self) -> int:
        """The number of waiting and lost nodes. If it is not 0, the round must restart.

        Answers from what was last pushed, without I/O. Raises only if the store has been away for longer than
        ``store_outage_timeout``, or the session has ended by a fault of its own.
        """
        if self._session.failure is not None:
            raise self._session.failure
        return self._session.follower.waiting

    def shutdown(self) -> bool:
        """End the job: close the run if it is still in the round that this node last returned from; then leave.

        Returns:
            Whether the store took note of it in time.
        """
        return self.end("ended", "shutdown() was called")

    def observe(self, observers: Observers) -> None:
        """Let ``observers`` watch this node, and ask them; call it before the first join.

        Each call adds to the earlier ones. The first veto counts, and the last placement that has an opinion.
        """
        if observers.events is not None:
            self._session.reporter.also_tell(observers.events)
        self._session.presence.describe(observers.attributes)
        if observers.before_join is not None:
            self._before_join.append(observers.before_join)
        if observers.after_join is not None:
            self._after_join.append(observers.after_join)
        if observers.place is not None:
            self._placements = (observers.place, *self._placements)
            self._runner.ask_for_ranks(partial(_first_opinion, self._placements))

    # --- what a launcher can tell more ---------------------------------------------------------------------

    def note_launcher(self) -> None:
        """Say before the first join that a launcher follows the options that need one. Otherwise the join warns."""
        self._unfollowed.clear()

    @gained("close", "kind")
    def end(
        self, outcome: str, reason: str, *, close: bool = True, timeout: float | None = None, kind: LeaveKind = "other"
    ) -> bool:
        """Leave, and before that close the run as :meth:`shutdown` does, unless ``close`` is False.

        A node does not close the run if others have formed a new round after it finished, or if its last
        ``next_rendezvous()`` raised. With ``success`` it only reports that it has finished itself, unless all members
        have. Never raises.
        """
        timeout = self.options["close_timeout"] if timeout is None else timeout
        well = True
        close = close and self._runner.is_running and self._joined_well
        if close and outcome == "success":
            well = self._report_finish(timeout)
            close = self.outcome is not None
        if close:
            try:
                self._ask(partial(Close, outcome, mask_secrets(reason), True, timeout), timeout)
            except RendezvousError:
                well = False
        return self.leave(reason, timeout, kind=kind) and well

    @gained("kind")
    def leave(self, reason: str, timeout: float = LEAVE_SECONDS, *, kind: LeaveKind = "other") -> bool:
        """Withdraw this node, and end the session; the run goes on. Returns whether the store was told in time."""
        if not self._runner.started or not self._runner.is_in_this_process:
            return True
        self.post_leave(reason, timeout, kind=kind)
        ended = self._runner.join(timeout + SLACK_SECONDS)
        self._finalizer.detach()
        self._runner.stores.close()
        return ended and self._session.has_withdrawn

    @gained("kind")
    def post_leave(self, reason: str, timeout: float = LEAVE_SECONDS, *, kind: LeaveKind = "other") -> None:
        """Ask the session to leave, and return at once. Safe in a signal handler."""
        self._runner.post(Leave(mask_secrets(reason), timeout, kind))

    def abandon(self) -> None:
        """Give back the seat that this node has or waits for: its user was interrupted, and will not take it."""
        self._joined_well = False
        self._runner.post(Abandon())

    @gained("count", "rejoins")
    def finish(self, count: int = 1, *, rejoins: bool = False) -> None:
        """Tell the others that this node's workers have finished by themselves; then wait for the :attr:`outcome`.

        Args:
            count: How many members the caller knows this of, for example from a barrier.
            rejoins: The caller joins again if :meth:`num_nodes_waiting` asks for that. Otherwise the others go on
                without this node, and the job fails if they are too few.
        """
        self._runner.post(Finish(count, rejoins))

    @property
    def may_finish(self) -> bool:
        """Whether workers that end well now have finished. After a notice, or the loss of a peer, they must restart."""
        return self.notice is None and (not self.news.waiting or self.news.is_planned)

    @property
    def outcome(self) -> str | None:
        """How the job has ended, as far as is known without asking; None if it has not.

        It is ``success``, ``failed``, ``no progress``, ``closed`` (by hand), or ``ended`` if nobody has said how.
        """
        return self.news.outcome

    @property
    def news(self) -> News:
        """All that this node knows about its round without asking, as of one moment. For rdzv-core's own launcher."""
        return self._session.follower.news

    @gained("advanced")
    def report_end(self, step: int | None, failure: str = "", *, advanced: bool = False) -> None:
        """Before the next join: say how far the workers got, and why they failed; no reason if they were stopped.

        With ``advanced``, the round counts as progress even if ``step`` is not the highest so far.
        """
        self._runner.post(WorkersEnded(step, read_failure(storable(failure)) if failure else None, advanced))

    def report_workers(self, ended: WorkerNews) -> None:
        """For rdzv-core's own launcher: tell the leader any news of the workers, such as how they have ended."""
        self._runner.post(ended)

    @gained("silent")
    def report_stall(self, stall: Stall | None, *, silent: bool = False) -> None:
        """Say that the workers do not progress; None when they do again, or are ``silent`` about their progress.

        The round restarts when some nodes have stalled, and all others are silent.
        """
        self._runner.post(WorkersStalled(stall, silent))

    def report_standstill(self, standstill: Standstill | None, *, is_last: bool = False) -> None:
        """Say that the workers' counts of collectives stand still; None when they change again.

        Once the round must restart, only a report with ``is_last`` counts.
        """
        self._runner.post(WorkersCounted(standstill, is_last))

    def report_pace(self, seconds: float) -> None:
        """Say how long this node's own work in a step usually takes. Each new value costs a write."""
        self._runner.post(WorkersPaced(seconds))

    def report_resumed(self, rank: int, seconds: float) -> None:
        """Say that the workers of this node, which has ``rank``, progress again after a restart of so many seconds."""
        self._session.reporter.tell(ProgressResumed, round=self.round, rank=rank, outage=seconds)

    def report_event(self, kind: type[Event], /, **facts: object) -> None:
        """For rdzv-core's own launcher: emit an event about the round that this node last returned from."""
        self._session.reporter.tell(kind, round=self.round, **facts)

    def report_saved(self) -> None:
        """Say that the workers have saved their work after a :attr:`notice`."""
        self._runner.post(WorkersSaved())

    def give_notice(self, seconds: float, reason: str) -> None:
        """Say that this node leaves within so many seconds. Safe in a signal handler.

        The round restarts when all members have saved, or when the time is over. The next join of this node then
        raises ``RendezvousGracefulExitError``; with ``fail_when_drained``, ``RendezvousVetoError``.
        """
        seconds = min(max(0.0, seconds), LONGEST)
        own = Deadline(f"this node leaves: {reason}", time.monotonic() + seconds)
        self._own_notice = _earlier(self._own_notice, own)  # the session may be waiting for a store that is away
        self._runner.post(Notice(seconds=seconds, reason=mask_secrets(reason)))

    @property
    def notice(self) -> Deadline | None:
        """Why the round restarts soon, and by which ``time.monotonic()``; None if no node has given notice."""
        return _earlier(self._session.follower.workers.notice, self._own_notice)

    @property
    def round_is_current(self) -> bool:
        """Whether the round that this node last returned from goes on, as far as is known without asking."""
        return not self._runner.ended and self.news.closed is None and self.num_nodes_waiting() == 0

    stands = round_is_current  # its first name

    @property
    def last_trouble(self) -> str:
        """Why the last round could not start, or had to restart; empty if none had."""
        return self.trouble.text

    @property
    def trouble(self) -> Trouble:
        """:attr:`last_trouble` with its kind."""
        return self._session.follower.last_trouble

    @property
    def restart_is_planned(self) -> bool:
        """The round is to restart although all members are at work, as far as is known without asking."""
        stored = self._session.replica.stored
        return stored is not None and stored.planned and stored.closed is None

    @property
    def released(self) -> str | None:
        """After :meth:`finish`: why this node's round is over; None while it goes on."""
        news = self.news
        return news.reason if news.is_over and self._session.follower.stage.done else None

    @property
    def backend(self) -> CoordinationBackend:
        """The backend, for tools that look at a run."""
        return self._runner.backend

    @property
    def node_id(self) -> str:
        """The id of this node, fresh per handler."""
        return self._session.reporter.node_id

    @property
    def local_addr(self) -> str:
        """The address at which other nodes reach this one; empty until it is given or found."""
        return self._session.presence.identity.addr

    @property
    def story(self) -> tuple[str, ...]:
        """The last decisions of this node, oldest first."""
        return self._session.reporter.story

    # --- pieces ------------------------------------------------------------------------------------------

    def _ask(self, message: Callable[[Promise[T]], Message], timeout: float = math.inf) -> T:
        reporter = self._session.reporter
        self._runner.start()
        if not self._runner.is_in_this_process:
            child = RendezvousError(
                f"This handler of run '{reporter.run_id}' lives in the process that made it, not in this child "
                f"of fork(). Make a new handler here, or pass the parent's rank and store address to the child."
            )
            raise reporter.sign(child)
        reply: Reply[T] = Reply()
        self._runner.post(message(reply))
        answer = reply.wait(timeout + SLACK_SECONDS)
        if answer is None:
            late = RendezvousTimeoutError(
                f"The store of run '{reporter.run_id}' (backend '{reporter.backend}') did not answer "
                f"within {timeout:g} s."
            )
            raise reporter.sign(late)
        return answer

    def _report_finish(self, timeout: float) -> bool:
        """Return whether the leader has noted in time that this node has finished."""
        self.finish()
        deadline = time.monotonic() + timeout
        while not self._session.follower.may_depart and self._runner.is_running and time.monotonic() < deadline:
            time.sleep(FINISH_PAUSE)
        return self._session.follower.may_depart

    def _ask_before_joining(self, limit: float) -> None:
        veto = self._find_veto()
        if veto is not None:
            is_member = self._session.follower.stage.member_of is not None and self._runner.is_running
            veto = self._outwait(veto, limit) if is_member else self._wait_with_members(veto, limit)
        self._obey_veto(veto)

    def _find_veto(self) -> str | None:
        vetoes = (check(self._settings.run_id, self.node_id) for check in self._before_join)
        return next((mask_secrets(str(veto)) for veto in vetoes if veto is not None), None)

    def _wait_with_members(self, veto: str | None, limit: float) -> str | None:
        """For a new node: wait while most members fail their checks too. Return the veto if it must leave."""
        deadline, remind_at = time.monotonic() + limit, 0.0
        while veto is not None and (now := time.monotonic()) < deadline:
            is_shared = False
            with suppress(RendezvousError):
                stored = None if self.is_closed() else self._session.replica.stored
                is_shared = stored is not None and stored.unfit is Unfit.MOST
            if not is_shared:
                return self._find_veto() if remind_at else veto  # the fault may have passed just now
            if now >= remind_at:
                remind_at = now + REMINDER
                logger.warning(SHARED_FAULT, deadline - now, veto)
            time.sleep(RECHECK_SECONDS)
            veto = self._find_veto()
        return veto

    def _outwait(self, veto: str | None, limit: float) -> str | None:
        """Wait while other members may have the same fault (rule 21). Return the veto if this node must leave."""
        session = self._session
        began = asked_at = checked_at = remind_at = time.monotonic()
        self._runner.post(CheckFailed(str(veto)))
        while veto is not None:
            now, news = time.monotonic(), self.news
            if news.closed is not None or session.follower.workers.own_notice is not None:
                return None  # the join fails at once, and says why
            if session.failure is not None:
                raise session.failure
            if news.unfit is not None or session.contact.outage_since is not None:
                asked_at = now
            is_shared, left = news.unfit is Unfit.MOST, began + limit - now
            if is_shared and left <= 0:
                self.abandon()
                text = f"Most hosts of run '{self.get_run_id()}' have failed their checks for {limit:.0f} s"
                raise session.reporter.sign(RendezvousTimeoutError(f"{text} (join_timeout). This one: {veto}."))
            if left <= 0 or not self._runner.is_running or must_leave_unfit(news, now - asked_at, ttl_of(self.options)):
                return veto
            if is_shared and now >= remind_at:
                remind_at = now + REMINDER
                logger.warning(SHARED_FAULT, left, veto)
            if now >= checked_at + RECHECK_SECONDS:
                veto, checked_at = self._find_veto(), time.monotonic()
            else:
                time.sleep(FINISH_PAUSE)
        return None

    def _ask_after_joining(self, joined: Joined) -> None:
        report = self._session.follower.stage.report
        shown = JoinedRound(
            store=joined.store,
            rank=joined.seat.rank,
            world=joined.seat.world,
            addr=self.local_addr,
            follows_failure=bool(report.failure or report.stall),
            is_current=lambda: self.round_is_current,
            was_spare=joined.was_spare,
        )
        for check in self._after_join:
            self._obey_veto(check(self._settings.run_id, self.node_id, shown))

    def _obey_veto(self, veto: str | None) -> None:
        if veto is None:
            return
        veto, reporter = mask_secrets(str(veto)), self._session.reporter
        self._runner.start()  # so that leaving completes the history, which lists this node
        self.abandon()  # so that the others do not wait for it
        addr = socket.gethostname()
        with suppress(RendezvousError):
            addr = self.local_addr or self._runner.stores.locate()
        reporter.tell(JoinVetoed, reason=veto, addr=addr)
        raise reporter.sign(RendezvousVetoError(f"This node may not join run '{self._settings.run_id}': {veto}"))


def _first_opinion(hooks: Sequence[PlacementHook], members: Sequence[Candidate], ranks: Mapping[str, int]) -> Placed:
    return next((placed for hook in hooks if (placed := hook(members, ranks)) != Placed()), Placed())


Handler = TypeVar("Handler", bound=DynamicRendezvousHandler)


def open_handler(
    params: RendezvousParameters,
    connect: Callable[[OptionValues], tuple[RendezvousBackend, Endpoint | None]],
    *,
    options: Sequence[Option] = (),
    store: Any = None,
    kind: type[Handler] = DynamicRendezvousHandler,  # type: ignore[assignment]
    defaults: Mapping[str, Any] | None = None,
    node_id: str | None = None,
    location: str = "",
) -> Handler:
    """Make the handler of a backend from the parameters that a launcher collected. Every plugin's creator calls it.

    Args:
        params: Run, numbers of nodes, local address, and options.
        connect: Gets the values of the backend's options. Returns the backend, and the endpoint of its store, by which
            this node finds its own address; None if the store has no address.
        options: The backend's options, besides those of every handler. Each hides a newer one of the same name.
        store: See :meth:`DynamicRendezvousHandler.from_backend`.
        kind: The class of the handler.
        defaults: Values for options of the handler that the user has not set, such as ``rank_hint``.
        node_id: The id of this node: 1 to 64 ASCII letters, digits, ``.``, ``_`` or ``-``. It must be new for each
            handler. None for a random one.
        location: Where a store without an address is, such as a path, for the first line of the log. It has no secret.

    Raises:
        OptionError: An option is unknown, or its value is wrong; names all of them.
        ValueError: A number is out of range, or ``node_id`` is not valid.
    """
    known = dict(defaults or {})
    if slurm.numbers_all_nodes(os.environ, params.run_id, params.max_nodes):
        known.setdefault("placement", "hint")
    common = [
        replace(option, default=known[option.name]) if option.name in known else option for option in HANDLER_OPTIONS
    ]
    values = read_options(common, options, config=params.config, environ=os.environ)
    backend, endpoint = connect(values.only(options))
    place = endpoint or location
    about = f"run '{params.run_id}', backend '{backend.name}'{f' at {place}' if place else ''}"
    if params.joins and logger.isEnabledFor(logging.INFO):  # the version is read from a file
        logger.info("%s: %s, %s.", name_release(), about, describe(values))
    for doubt in (*values.warnings, *doubts(values), *_doubts_on_reach(params, endpoint)):
        logger.warning("run '%s': %s", params.run_id, doubt)
    return kind.with_options(
        values.only([option for option in values.options if option not in options]),
        backend,
        params.run_id,
        params.min_nodes,
        params.max_nodes,
        params.local_addr,
        store=store,
        endpoint=endpoint,
        node_id=node_id,
    )


def create_handler(
    store: Any,
    backend: RendezvousBackend,
    params: RendezvousParameters,
    *,
    backend_options: Sequence[Option] | None = None,
    endpoint: Endpoint | None = None,
    kind: type[DynamicRendezvousHandler] = DynamicRendezvousHandler,
) -> DynamicRendezvousHandler:
    """Make a handler over a backend that is there already, as torch's function of this name does.

    ``backend_options`` replaces the ``options`` of the backend's class; see :func:`open_handler`.
    """
    options = getattr(backend, "options", ()) if backend_options is None else backend_options
    return open_handler(params, lambda _: (backend, endpoint), options=options, store=store, kind=kind)


def _doubts_on_reach(params: RendezvousParameters, endpoint: Endpoint | None) -> list[str]:
    """Warn if the endpoint is a loopback address, which nodes on other machines cannot reach."""
    if params.max_nodes == 1 or params.local_addr or endpoint is None or not endpoint.is_loopback:
        return []
    return [
        f"the endpoint '{endpoint}' is on this machine, so nodes on other machines do not meet this one, or look for "
        f"rank 0 at their own 127.0.0.1. If there are any, give all nodes one endpoint that all can reach, and "
        f"--local-addr where a tunnel leads to it."
    ]


# --- the end of the process -----------------------------------------------------------------------------------

_runners: weakref.WeakSet[Runner] = weakref.WeakSet()


def _earlier(first: Deadline | None, second: Deadline | None) -> Deadline | None:
    """The first of two notices, with the earlier of their deadlines."""
    return Deadline(first.reason, min(first.deadline, second.deadline)) if first and second else first or second


def _withdraw_at_exit(runner: Runner) -> None:
    """Withdraw a node whose handler is gone. Does nothing in a forked child."""
    if runner.is_running:
        runner.post(Leave("its handler was dropped", LEAVE_SECONDS))


@atexit.register
def _withdraw_all() -> None:
    waiting = [runner for runner in _runners if runner.is_running]
    for runner in waiting:
        runner.post(Leave("its process ended", LEAVE_SECONDS))
    for runner in waiting:
        runner.join(LEAVE_SECONDS)
