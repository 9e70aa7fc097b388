"""The rendezvous handler that users and agents call: API calls become messages to the session.

No method here does I/O. The runner's threads do; the caller waits for a promise, so that an exception raised by a
signal handler can come out of any line without leaving a half-read answer or a held lock behind.
"""

from __future__ import annotations

import atexit
import logging
import math
import os
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec import structs

from rdzv_core._old.overrides import Extensible, gained
from rdzv_core.api import (
    Candidate,
    Observers,
    Placed,
    PlacementHook,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousSettings,
    RendezvousStoreInfo,
    RendezvousTimeout,
    read_run_id,
)
from rdzv_core.backend import CoordinationBackend, RendezvousBackend
from rdzv_core.endpoint import Endpoint, read_local_addr
from rdzv_core.errors import RendezvousError, RendezvousTimeoutError
from rdzv_core.events import Event, LeaveKind, ProgressResumed
from rdzv_core.options import (
    HANDLER_OPTIONS,
    OptionValues,
    join_timeout_of,
    read_options,
)
from rdzv_core.options.handler import ttl_of
from rdzv_core.options.option import LONGEST
from rdzv_core.options.reading import for_handler, set_for_launcher
from rdzv_core.text import mask_secrets
from rdzv_engine.machine.news import News, Trouble
from rdzv_engine.machine.report import Notice, Stall, Standstill
from rdzv_engine.node.orders import (
    Abandon,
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
from rdzv_engine.runtime.bootstrap import TCPBootstrap, shares_agent_store
from rdzv_engine.runtime.building import build_runner
from rdzv_engine.runtime.join_checks import JoinChecks
from rdzv_engine.runtime.promises import Reply
from rdzv_engine.runtime.runner import Runner
from rdzv_engine.runtime.signed import SignedBackend
from rdzv_engine.wire import read_failure

if TYPE_CHECKING:
    from typing_extensions import Self

__all__ = ["DynamicRendezvousHandler"]

logger = logging.getLogger("rdzv_core.dynamic")

T = TypeVar("T")

LEAVE_SECONDS = 2.0
"""Seconds that leaving may take when the process is about to end."""

FINISH_PAUSE = 0.01
"""Seconds between two looks at what the session knows of the end."""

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
        options: The options of the handler and of hook plugins, after parsing.
        round: The number of the round that this node last returned from; 0 before the first.
        follows_loss: Whether this node's previous round lost a member.
    """

    def __init__(
        self, runner: Runner, *, settings: RendezvousSettings, endpoint: Endpoint | None, options: OptionValues
    ) -> None:
        self._runner = runner
        self._session = runner.session
        self._settings = settings
        self.endpoint = endpoint
        self.options = options
        self._checks = JoinChecks(runner, ttl_of(options))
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
            min_nodes: The minimum number of nodes in a round.
            max_nodes: The maximum number of nodes in a round.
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
        handler = cls.with_options(
            values, backend, run_id, min_nodes, max_nodes, local_addr, store=store, endpoint=endpoint, stores=stores
        )
        if timeout is not None and timeout == handler._settings.timeout:  # torch keeps the caller's object
            handler._settings = replace(handler._settings, timeout=timeout)
        return handler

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
        """Join the rendezvous, and block until a round has completed with this node.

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
        self._checks.before_join(limit, self.is_closed)
        try:
            joined: Joined = self._ask(partial(Join, limit))
            self._checks.after_join(joined, lambda: self.round_is_current)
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
        assignment, address = joined.assignment, joined.address
        self._runner.export_key(assignment)
        self.round, self.follows_loss = assignment.round, joined.follows_loss
        return RendezvousInfo(
            joined.store, assignment.rank, assignment.world, RendezvousStoreInfo(address.addr, address.port)
        )

    def is_closed(self) -> bool:
        """Read the register, and say whether the run is closed."""
        timeout = self._settings.timeout.heartbeat.total_seconds()
        return bool(self._ask(partial(Look, timeout), timeout))

    @gained("reason")
    def set_closed(self, reason: str = "set_closed() was called") -> None:
        """Close the run for all nodes, in any round. The other nodes receive the ``reason``."""
        timeout = self.options["close_timeout"]
        self._ask(partial(Close, "closed", mask_secrets(reason), False, timeout), timeout)

    def num_nodes_waiting(self) -> int:
        """The number of waiting and lost nodes. If it is not 0, the round must restart.

        Uses cached state, without I/O. Raises only if the store has been unreachable for longer than
        ``store_outage_timeout``, or the session has ended with an internal error.
        """
        if self._session.failure is not None:
            raise self._session.failure
        return self._session.follower.waiting

    def shutdown(self) -> bool:
        """End the job: close the run if it is still in the round that this node last returned from; then leave.

        Returns:
            Whether the backend confirmed it in time.
        """
        return self.end("ended", "shutdown() was called")

    def observe(self, observers: Observers) -> None:
        """Register the callbacks in ``observers``. Call it before the first join.

        Each call adds to the earlier ones. The first veto wins, and so does the last placement that returns an order.
        """
        if observers.events is not None:
            self._session.reporter.also_tell(observers.events)
        self._session.presence.describe(observers.attributes)
        self._checks.add(observers)
        if observers.place is not None:
            self._placements = (observers.place, *self._placements)
            self._runner.ask_for_ranks(partial(_first_opinion, self._placements))

    # --- what a launcher can tell more ---------------------------------------------------------------------

    def note_launcher(self) -> None:
        """Declare that a launcher implements the launcher-only options. Otherwise the first join warns about them."""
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
        """Withdraw this node, and end the session; the run continues. Returns whether the backend got it in time."""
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
        """Give up this node's current or pending place in a round, because the caller was interrupted."""
        self._joined_well = False
        self._runner.post(Abandon())

    @gained("count", "rejoins")
    def finish(self, count: int = 1, *, rejoins: bool = False) -> None:
        """Tell the others that this node's workers have finished by themselves; then wait for the :attr:`outcome`.

        Args:
            count: How many members are known to have finished, for example from a barrier.
            rejoins: The caller joins again if :meth:`num_nodes_waiting` asks for that. Otherwise the others continue
                without this node, and the job fails if they are too few.
        """
        self._runner.post(Finish(count, rejoins))

    @property
    def may_finish(self) -> bool:
        """Whether workers that exit with 0 now count as finished. After a notice or a node loss, they must restart."""
        return self.notice is None and (not self.news.waiting or self.news.is_planned)

    @property
    def outcome(self) -> str | None:
        """How the job has ended, according to cached state; None if it has not.

        It is ``success``, ``failed``, ``no progress``, ``closed`` (by hand), or ``ended`` if the outcome is unknown.
        """
        return self.news.outcome

    @property
    def news(self) -> News:
        """A snapshot of the cached state of this node's round. For rdzv-core's own launcher."""
        news = self._session.follower.news
        if self._own_notice is not None:
            return structs.replace(news, has_own_notice=True, has_soft_notice=False)  # its own notice is hard
        return news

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
        """Report that the workers do not progress; None when they do again, or are ``silent`` about their progress.

        The round restarts when some nodes have stalled, and all others are silent.
        """
        self._runner.post(WorkersStalled(stall, silent))

    def report_standstill(self, standstill: Standstill | None, *, is_last: bool = False) -> None:
        """Report that the workers' collective counters have stopped; None when they change again.

        Once the round must restart, only a report with ``is_last`` counts.
        """
        self._runner.post(WorkersCounted(standstill, is_last))

    def report_pace(self, seconds: float) -> None:
        """Report how long this node's own work in a step usually takes. Each new value costs a write."""
        self._runner.post(WorkersPaced(seconds))

    def report_resumed(self, rank: int, seconds: float) -> None:
        """Report that the workers of this node, which has ``rank``, make progress again, and the downtime."""
        self._session.reporter.tell(ProgressResumed, round=self.round, rank=rank, outage=seconds)

    def report_event(self, kind: type[Event], /, **facts: object) -> None:
        """For rdzv-core's own launcher: emit an event about the round that this node last returned from."""
        self._session.reporter.tell(kind, round=self.round, **facts)

    def report_saved(self) -> None:
        """Report that the workers have saved their work after a :attr:`notice`."""
        self._runner.post(WorkersSaved())

    def give_notice(self, seconds: float, reason: str) -> None:
        """Announce that this node leaves within this many seconds. Safe in a signal handler.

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
        workers = self._session.follower.workers
        if self._own_notice is not None and workers.is_notice_soft:
            return self._own_notice  # it is hard, and replaces the soft one before the leader has done so
        return _earlier(workers.notice, self._own_notice)

    @property
    def round_is_current(self) -> bool:
        """Whether the round that this node last returned from continues, according to cached state."""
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
        """Whether the round will restart although all members are healthy, according to cached state."""
        stored = self._session.replica.stored
        return stored is not None and stored.planned and stored.closed is None

    @property
    def released(self) -> str | None:
        """After :meth:`finish`: why this node's round is over; None while it continues."""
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
                f"This handler of run '{reporter.run_id}' belongs to the process that created it, not to this child "
                "of fork(). Create a new handler here, or pass the parent's rank and TCPStore address to the child."
            )
            raise reporter.sign(child)
        reply: Reply[T] = Reply()
        self._runner.post(message(reply))
        answer = reply.wait(timeout + SLACK_SECONDS)
        if answer is None:
            late = RendezvousTimeoutError(
                f"The {reporter.backend} backend of run '{reporter.run_id}' did not answer within {timeout:g} s."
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


def _first_opinion(hooks: Sequence[PlacementHook], members: Sequence[Candidate], ranks: Mapping[str, int]) -> Placed:
    return next((placed for hook in hooks if (placed := hook(members, ranks)) != Placed()), Placed())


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
