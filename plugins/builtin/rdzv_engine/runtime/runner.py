"""Drives a session with real threads, a real clock and a real backend.

One thread at a time runs the session. A watcher or a side task that has news runs it itself, so that no other thread
must be woken first. The session's own thread runs it when a time has come, for users, and for news that found it busy.
A user's thread never does: a signal handler may raise an exception in any of its lines.

The watcher of the register also does the side task that its news leads to. If that takes long, another takes over.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
import traceback
from collections import deque
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial

from rdzv_core.api import Placed, PlacementHook
from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import RendezvousError
from rdzv_engine.machine.follow import Assignment
from rdzv_engine.node.orders import (
    Call,
    Connect,
    Connected,
    FindDead,
    Host,
    Hosted,
    Locate,
    Message,
    Order,
    PeerCutOff,
    PeerDied,
    PeerHeard,
    PeerSilent,
    Place,
    Sleep,
    WatchRoster,
)
from rdzv_engine.node.session import Session
from rdzv_engine.runtime.bootstrap import TCPBootstrap, shares_agent_store
from rdzv_engine.runtime.clock import Clock
from rdzv_engine.runtime.history import History
from rdzv_engine.runtime.lockfiles import LockFiles
from rdzv_engine.runtime.peers import Peers
from rdzv_engine.runtime.register_sharing import RegisterSharing
from rdzv_engine.runtime.signed import SignedBackend
from rdzv_engine.runtime.threads import start_task, start_thread
from rdzv_engine.runtime.watchers import Task, Watchers

logger = logging.getLogger("rdzv_core.dynamic")

LONGEST_SLEEP = 3600.0

TAKEOVER_SECONDS = 0.5
"""How long a side task may keep a node from watching the register."""

FAULT_PAUSE = 1.0
"""Seconds before a session that broke is begun anew."""


class Runner:
    """One session, its threads, and its mail.

    When the session ends, the runner completes the history and closes the backend.

    Attributes:
        started: The threads have been started.
        ended: The session is over; nothing that is posted is heard any more.
    """

    def __init__(
        self,
        session: Session,
        backend: CoordinationBackend,
        stores: TCPBootstrap,
        clock: Clock,
        lock_files: LockFiles | None = None,
        peers: Peers | None = None,
        history: History | None = None,
    ) -> None:
        self.session = session
        self._lock_files = lock_files
        self._history = history
        self._peers = peers
        if peers is not None:
            peers.report_to(
                lambda node_id: self.post(PeerDied(node_id)),
                lambda node_id, reports: self.post(PeerSilent(node_id, reports)),
                lambda node_id: self.post(PeerHeard(node_id)),
                lambda node_id, plea: self.post(PeerCutOff(node_id, plea)),
            )
            vouching = session.cut_off_members
            peers.plead_with(lambda: vouching.own_plea(session.follower.stage, clock.monotonic()), vouching.pause)
            sharing = RegisterSharing(
                session.replica, backend if isinstance(backend, SignedBackend) else None, self.post
            )
            peers.share_news(sharing.pack, sharing.take)
        self._pid = os.getpid()
        self.backend = backend
        self.stores = stores
        self._clock = clock
        self._place: PlacementHook | None = None
        self._watchers = Watchers(backend, self._deliver)
        self._mail: deque[Message] = deque()
        self._bell = threading.Lock()
        """Released to wake the session's thread. Unlike an event, a signal handler may use it."""
        self._start_lock = threading.Lock()
        self._shares_store = shares_agent_store()
        self.started = False
        self.ended = False
        self._gone = threading.Event()
        self._running = threading.Lock()  # guards the session, and what follows
        self._steps = session.run()
        self._task: Task | None = None
        """A side task that the session has ordered, and no thread has taken yet."""
        self._due_at = math.inf
        """When the session wants to run next, without a message."""
        self._alarm_at = math.inf
        """When the session's thread wakes next, without the bell."""
        self._logged_faults: set[str] = set()

    def ask_for_ranks(self, place: PlacementHook) -> None:
        """Let a hook order the members of a new round. Call it before :meth:`start`."""
        self._place = place

    @property
    def is_in_this_process(self) -> bool:
        """The threads are in this process, or will be. A child that fork() made has none of them."""
        return not self.started or os.getpid() == self._pid

    @property
    def is_running(self) -> bool:
        """The session has begun in this process, and is not over."""
        return self.started and self.is_in_this_process and not self.ended

    def post(self, message: Message) -> None:
        """Hand a message to the session. Safe from any thread and from a signal handler.

        A promise in it is always kept: by the session, or, if that is over, by an error that says so.
        """
        self._mail.append(message)
        self._ring()
        if self.ended:
            self._return_mail()

    def export_key(self, assignment: Assignment) -> None:
        """Give workers that start from now on the key of this round's store, if it has one."""
        if isinstance(self.stores, TCPBootstrap):  # a caller's own stores need not know of TLS
            self.stores.export_key(assignment)

    def start(self) -> None:
        """Call this before each request of a user. The first call starts the threads."""
        self._shares_store = shares_agent_store()  # the environment is slow: do not ask it while a round waits
        with self._start_lock:
            if self.started:
                return
            self._pid = os.getpid()
            start_thread("session", self._run)
            self.started = True
        self._watchers.watch_register()

    def join(self, timeout: float) -> bool:
        """Wait until the session is over, and its backend has let go of its threads; returns whether that is so."""
        return not self.started or self._gone.wait(timeout)

    # --- the session -------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while True:
                with self._running:
                    self._advance()
                    self._start_task()
                    longest = LONGEST_SLEEP if self.session.follower.stage.join is None else TAKEOVER_SECONDS
                    self._alarm_at = min(self._due_at, self._clock.monotonic() + longest)
                if self.ended:
                    return
                self._watchers.watch_register()
                self._bell.acquire(timeout=max(0.0, self._alarm_at - self._clock.monotonic()))
        finally:
            self._close()

    def _ring(self) -> None:
        with suppress(RuntimeError):  # it has rung already
            self._bell.release()

    def _deliver(self, message: Message) -> Task | None:
        """Like :meth:`post`, but the calling thread runs the session, unless another does. Returns a task to do."""
        if self.ended or not self._running.acquire(blocking=False):
            self.post(message)
            return None
        try:
            self._mail.append(message)
            self._advance()
            if self.ended or self._due_at < self._alarm_at:
                self._ring()
            task, self._task = self._task, None
            return task
        finally:
            self._running.release()

    def _advance(self) -> None:
        """Run the session, if it has something to do, until it sleeps or is over."""
        if self.ended or not (self._mail or self._clock.monotonic() >= self._due_at):
            return
        self._hand_mail_over()
        try:
            order = next(self._steps)
            while not isinstance(order, Sleep):
                order = self._step(order)
            self._due_at = math.inf if order.until is None else order.until
        except StopIteration:
            self.ended = True
        except BaseException as error:  # also sys.exit() in a plugin: the order must not stay without an answer
            self._handle_fault(error)

    def _step(self, order: Order) -> Order:
        """Obey an order, and return the next."""
        try:
            answer = self._obey(order)
        except RendezvousError as failure:
            error = failure
        except StopIteration as fault:  # of a backend: the session is not over
            raise RuntimeError("a call raised StopIteration") from fault
        else:
            return self._steps.send(answer)
        return self._steps.throw(error)

    def _obey(self, order: Order) -> object:
        match order:
            case Call():
                return getattr(self.backend, order.name)(*order.args, **order.kwargs)
            case Connect() | Host():
                self._start_task()
                self._task = partial(self._do, order)
            case WatchRoster():
                self._watchers.watch_roster(order)
            case Locate():
                return self.stores.locate()
            case FindDead():
                return self._lock_files.find_dead() if self._lock_files is not None else frozenset()
            case Place():
                return self._place(order.members, order.previous) if self._place is not None else Placed()
        return None

    def _hand_mail_over(self) -> None:
        while self._mail:
            self.session.inbox.append(self._mail.popleft())

    def _handle_fault(self, error: BaseException) -> None:
        package = _package_at_fault(error)
        if repr(error) not in self._logged_faults:
            self._logged_faults.add(repr(error))
            logger.exception("An internal error in %s interrupted the rendezvous, which continues", package)
            logger.warning("The last messages of this node, oldest first:\n%s", self.session.trace)
        self.session.handle_fault(error, package)
        time.sleep(FAULT_PAUSE)
        self._steps, self._due_at = self.session.run(), -math.inf

    def _return_mail(self) -> None:
        """Let the session refuse what it can no longer do."""
        with suppress(IndexError):  # several threads may do this at once
            self._hand_mail_over()
        self.session.reject_pending()

    def _close(self) -> None:
        self.ended = True
        self._return_mail()
        self._watchers.close()
        if self._peers is not None:
            self._peers.close(left=self.session.has_withdrawn)
        if self._lock_files is not None:
            self._lock_files.close(left=self.session.has_withdrawn)
        if self._history is not None:
            self._history.close()
        try:
            with closing(self.backend), suppress(RendezvousError):
                if self.session.has_withdrawn:
                    self.backend.after_leaving()
        finally:
            self._gone.set()

    # --- side tasks --------------------------------------------------------------------------------------

    def _start_task(self) -> None:
        task, self._task = self._task, None
        if task is not None:
            start_task(task)

    def _do(self, order: Connect | Host) -> None:
        next_task = self._deliver(self._connect(order) if isinstance(order, Connect) else self._host(order))
        if next_task is not None:
            next_task()

    def _host(self, order: Host) -> Hosted:
        try:
            # A program may bring its own stores, whose host() takes the rank only.
            address = (
                self.stores.host(order.assignment, order.versions)
                if order.versions
                else self.stores.host(order.assignment)
            )
            if self._peers is not None:
                address = replace(address, peer_port=self._peers.listen(address.addr, order.assignment.world))
        except Exception as error:
            return Hosted(order.assignment.round_id, None, error)
        return Hosted(order.assignment.round_id, address)

    def _connect(self, order: Connect) -> Connected:
        try:
            store = self.stores.connect(order.assignment, order.address)
            if self._peers is not None:
                self._peers.connect(order.assignment, order.address)
            address = None if self._shares_store else self.stores.address_for_workers(order.assignment, store)
        except Exception as error:
            return Connected(order.assignment.round_id, None, error)
        return Connected(order.assignment.round_id, store, address=address)


def _package_at_fault(error: BaseException) -> str:
    """The package that we called and that raised, such as a backend's; our own if it was nobody else's."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        package = str(frame.f_globals.get("__name__", "")).partition(".")[0]
        if package not in ("rdzv_core", "rdzv_engine", "rdzv_launcher"):
            return package
    return "rdzv_core"
