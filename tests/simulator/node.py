"""Drives one real session under the virtual clock: obeys its orders as the runner's threads would."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Generator
from random import Random
from typing import TYPE_CHECKING, Any

from rdzv_core.api import Placed
from rdzv_core.backend import Roster
from rdzv_core.errors import RendezvousConnectionError, RendezvousError
from rdzv_core.events import Event, RunClosed
from rdzv_engine.machine.follow import Assignment
from rdzv_engine.machine.state.record import Record
from rdzv_engine.machine.state.register import Bootstrap, Register
from rdzv_engine.node.base.orders import (
    Call,
    Connect,
    Connected,
    FindDead,
    Host,
    Hosted,
    Message,
    Order,
    PeerCutOff,
    PeerDied,
    PeerHeard,
    PeerSilent,
    PeerTold,
    Place,
    RosterSeen,
    Sleep,
    WatchRoster,
)
from rdzv_engine.node.base.stage import Stage
from rdzv_engine.node.leader.leading import LeaderTerm
from rdzv_engine.node.session import Session
from rdzv_engine.runtime.peers import LAST_REPORTING_RANK, RECONNECT_SECONDS
from tests.simulator.agenda import NodeClock
from tests.simulator.checks.sound import Sound
from tests.simulator.watchers import RosterWatcher, StateWatcher

if TYPE_CHECKING:
    from tests.simulator.agent import Agent
    from tests.simulator.world import World

__all__ = ["Node"]

CONNECT_TIMEOUT = 8.0
"""Seconds after which a connection to a store that is not there is given up."""


class Node:
    """One instance of a node: a session, its mail, and its place in the world.

    Attributes:
        alive: It has not been killed, and has not ended.
        paused: It is stopped; whatever happens to it is put off until it goes on.
        fine_since: Since when nothing has kept this node from the store; None while something does.
        served_since: The same, except that the store's answers may be late.
    """

    def __init__(self, world: World, place: int, number: int) -> None:
        plan = world.plan
        self.world = world
        self.place = place
        self.node_id = f"n{place}.{number}"
        self.has_common_rules = plan.nodes[place].min_nodes is None
        """It was started with the same ``--nnodes`` as the rest."""
        self.key = world.second_job.key
        self.backend = world.client(self.key)
        self.clock = NodeClock(world.agenda, origin=world.rng.uniform(0.0, 1e5))
        self.rng = Random(f"{plan.seed}/{self.node_id}")

        self.alive = True
        self.paused = False
        self.unwell = False
        """It is paused, cut off, or its network is bad."""
        self.unwell_at = -math.inf
        """When something other than the store itself last kept this node from it."""
        self.troubled_at = -math.inf
        """When anything last kept this node from the store, or slowed it down."""
        self.resumed_at = 0.0
        """When the last pause ended, on this node's clock: no deadline within it counts."""
        self.fine_since: float | None = world.agenda.now
        self.served_since: float | None = world.agenda.now

        self.mail: deque[Message] = deque()
        self.leading: LeaderTerm | None = None
        """The last term of the lease; outlives it, since a leader that leaves decides once more."""
        self.led_at = -math.inf
        self.peer_trouble_at = -math.inf
        """When one of its connections to other nodes last ended, fell silent or came back."""
        self.agent: Agent

        settings = world.settings_of(place)
        self.session = Session(
            Record(
                node_id=self.node_id,
                seq=0,
                addr=world.address(place),
                pid=100 + number,
                local_id=0,
                domain=plan.nodes[place].domain,
                min_nodes=settings.rules.min_nodes,
                max_nodes=settings.rules.max_nodes,
            ),
            settings,
            clock=self.clock,
            rng=self.rng,
            emit=self._remember,
        )
        self.session.reporter.add_listener(world.guarded(self._emit))

        self.calls: dict[str, int] = {}
        """Calls on the store, by name."""
        self._steps: Generator[Order, Any] = self.session.run()
        self._call_number = 0
        self._asleep = False
        self._sleep_number = 0
        self._put_off: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self._last_order_at = -math.inf
        self._orders_at_once = 0
        self._sound = world.checker[Sound]
        self.state_watcher = StateWatcher(self)
        self.roster_watcher = RosterWatcher(self)

    def __str__(self) -> str:
        return self.node_id

    @property
    def stage(self) -> Stage:
        """Where this node stands, as its session sees it."""
        return self.session.follower.stage

    @property
    def assignment(self) -> Assignment | None:
        """The round and rank of a member."""
        return self.stage.member_assignment

    @property
    def has_other_key(self) -> bool:
        """It cannot read the register, or still waits for a job that it could not read."""
        return self.world.key not in (None, self.key) or self.session._other_key_wait is not None

    def has_been_fine_for(self, seconds: float) -> bool:
        """Whether this node has reached the store at full speed for so long."""
        return self.fine_since is not None and self.fine_since < self.world.agenda.now - seconds

    def was_unwell_within(self, seconds: float) -> bool:
        """Whether it was paused, cut off or on a bad network so recently."""
        return self.unwell or self.unwell_at >= self.world.agenda.now - seconds

    def had_trouble_since(self, time: float) -> bool:
        """Whether anything has kept this node from the store since then, or has slowed it down."""
        return self.fine_since is None or self.troubled_at >= time

    def start(self) -> None:
        """Begin: the session and the watcher of the register."""
        self._step(None, None)
        self.state_watcher.arm()
        if self.world.plan.peer_connections:
            self._send_heartbeat()

    def _send_heartbeat(self) -> None:
        """As the thread of the connections does, whatever the session waits for."""
        heartbeat = self.session.cut_off_members.own_heartbeat(self.stage, self.clock.monotonic())
        if heartbeat is not None:
            self.world.peers.send(self, PeerCutOff(self.node_id, heartbeat))
        self.world.agenda.after(self.session.cut_off_members.heartbeat_interval, self.happen, self._send_heartbeat)

    def happen(self, do: Callable[..., None], *args: Any) -> None:
        """Let something happen to this node, now, or when it goes on; never if it is dead."""
        if not self.alive:
            return
        if self.paused:
            self._put_off.append((do, args))
        else:
            do(*args)

    def resume(self) -> None:
        """Go on after a pause."""
        self.paused = False
        self.resumed_at = self.clock.monotonic()
        put_off = self._put_off
        self._put_off = []
        for do, args in put_off:
            self.happen(do, *args)

    def kill(self, *, closes_connections: bool = True) -> None:
        """SIGKILL."""
        if self.alive:
            self.alive = False
            self.state_watcher.stop()
            self.roster_watcher.stop()
            if closes_connections and not self.session.has_withdrawn:
                self.world.peers.lose_connections(self)
            self.world.forget(self)

    def post(self, message: Message) -> None:
        """Hand a message to the session, as the runner does."""
        if not self.alive:
            return
        if isinstance(message, PeerDied | PeerSilent | PeerHeard):
            self.peer_trouble_at = self.world.agenda.now

        self.mail.append(message)
        if self._asleep:
            self._asleep = False
            self.world.agenda.after(0.0, self.happen, self._woken_by_mail, self._sleep_number)

    # --- driving -----------------------------------------------------------------------------------------

    def _woken_by_mail(self, number: int) -> None:
        if number == self._sleep_number:
            self._wake()

    def _woken_by_time(self, number: int) -> None:
        if self._asleep and number == self._sleep_number:
            self._wake()

    def _wake(self) -> None:
        self._asleep = False
        self._sleep_number += 1
        self._deliver_mail()
        self._step(None, None)

    def answered(self, number: int, answer: Any, error: RendezvousError | None) -> None:
        """The answer to a call came in; too late, if the call was given up."""
        if number != self._call_number:
            return
        self._call_number += 1
        if self.world.transcript is not None:
            self.world.transcript.answered(self, answer, error)
        self._step(answer, error)

    def gave_up(self, number: int) -> None:
        """No answer came in time."""
        lost = RendezvousConnectionError("no answer in time", maybe_applied=True)
        self.answered(number, None, lost)

    def _step(self, answer: Any, error: RendezvousError | None) -> None:
        """Hand the session an answer or an error, and carry its orders out until it sleeps or calls the store."""
        while True:
            self._count_order()
            try:
                order = self._steps.send(answer) if error is None else self._steps.throw(error)
            except StopIteration:
                self._end()
                return
            except Exception as crash:
                self._sound.check_session_does_not_crash(self, crash)
            answer = None
            error = None
            self._note_term()

            match order:
                case Sleep() if self.mail:
                    self._deliver_mail()
                case Sleep():
                    self._sleep(order.until)
                    break
                case Call():
                    self._call(order)
                    break
                case _:
                    answer = self._obey(order)
        self._settle()

    def _note_term(self) -> None:
        if self.session.lease.term is None:
            return
        self.leading = self.session.lease.term
        self.led_at = self.world.agenda.now
        if self.world.transcript is not None:
            self.world.transcript.decided(self)

    def _deliver_mail(self) -> None:
        self.session.inbox.extend(self.mail)
        self.mail.clear()

    def _sleep(self, until: float | None) -> None:
        self._asleep = True
        self._sleep_number += 1
        if until is not None:
            self.world.agenda.at(self.clock.virtual(until), self.happen, self._woken_by_time, self._sleep_number)

    def _call(self, call: Call) -> None:
        self._call_number += 1
        self.calls[call.name] = self.calls.get(call.name, 0) + 1
        self.world.network.call(self, self._call_number, call)

    def _end(self) -> None:
        self._settle()
        for peer in self.world.peers.peers_of(self):
            self.world.peers.tell(self, peer)
        self.kill()
        self.agent.session_ended()

    def _count_order(self) -> None:
        now = self.world.agenda.now
        if now != self._last_order_at:
            self._last_order_at = now
            self._orders_at_once = 0
        self._orders_at_once += 1
        self._sound.check_session_does_not_loop(self, self._orders_at_once)

    def _settle(self) -> None:
        self._sound.check_session_is_consistent(self)
        self.agent.look()

    def _obey(self, order: Order) -> Placed | frozenset[str] | None:
        match order:
            case WatchRoster():
                self.roster_watcher.switch(order.on, order.roster)
            case FindDead():
                return frozenset(n.node_id for n in self.world.by_id.values() if n.place == self.place and not n.alive)
            case Host():
                self.world.peers.host(self, order)
            case Connect():
                self.world.peers.connect(self, order)
            case Place():
                return Placed()
        return None

    def _remember(self, event: Event) -> None:
        if isinstance(event, RunClosed) and event.by == self.node_id and self.world.network.reaches(self):
            self.world.remember(event, self.key)

    def _emit(self, event: Event) -> None:
        self.world.checker.on_event(self, event)
        if self.world.transcript is not None:
            self.world.transcript.event(self, event)

    # --- what the world looks at --------------------------------------------------------------------------

    @property
    def believed_live(self) -> tuple[str, ...]:
        """The ids that this node, as leader, last saw in the roster."""
        return tuple(record.node_id for record in self.leading.records) if self.leading is not None else ()

    def roster_seen(self, roster: Roster) -> None:
        """The roster watcher brings the roster."""
        self.post(RosterSeen(roster, self.clock.monotonic()))


class PeerNetwork:
    """Rank 0's store of each round, and the connections between rank 0 and the other members."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.servers: dict[Bootstrap, Node] = {}
        self.fail_next = self.hang_next = 0
        self.crash_next: list[Callable[[Node], None]] = []
        self._ports = 10000
        self._rank_0_of: dict[str, tuple[int, Node]] = {}
        """By id: the rank of a member, and the node that it holds a connection to."""
        self._told: dict[tuple[str, str], Register] = {}
        self.silent_until: dict[str, float] = {}
        """By id: until when nothing passes on the connections of a node."""

    def host(self, node: Node, order: Host) -> None:
        """Open a store, a moment later."""
        if self.crash_next:
            crash = self.crash_next.pop(0)
            self.world.agenda.after(0.0, crash, node)
            return
        if self.hang_next:
            self.hang_next -= 1
            self.world.truth.disturb(self.world.agenda.now + self.world.plan.bootstrap_timeout)
            return
        self.world.agenda.after(self.world.rng.uniform(0.001, 0.02), node.happen, self._opened, node, order)

    def _opened(self, node: Node, order: Host) -> None:
        if self.fail_next:
            self.fail_next -= 1
            error = RendezvousConnectionError("cannot listen at its own address", permanent=True)
            node.post(Hosted(order.assignment.round_id, None, error))
            return
        self._ports += 1
        address = Bootstrap(addr=self.world.address(node.place), port=self._ports)
        self.servers[address] = node
        node.post(Hosted(order.assignment.round_id, address))

    def connect(self, node: Node, order: Connect) -> None:
        """Connect to a store, a moment later; to one that is gone, in vain."""
        self.world.agenda.after(self.world.rng.uniform(0.001, 0.02), node.happen, self._reach, node, order)

    def _reach(self, node: Node, order: Connect) -> None:
        server = self.servers.get(order.address)
        if server is not None and server.alive and not server.paused:
            self._connected(node, order, server)
        else:
            self.world.agenda.after(CONNECT_TIMEOUT, node.happen, self._not_reached, node, order)

    def _not_reached(self, node: Node, order: Connect) -> None:
        server = self.servers.get(order.address)
        if server is not None and server.alive and not server.paused:
            self._connected(node, order, server)
        else:
            node.post(Connected(order.assignment.round_id, None, RendezvousConnectionError("nobody listens there")))

    def _connected(self, node: Node, order: Connect, server: Node) -> None:
        _, last = self._rank_0_of.get(node.node_id, (0, server))
        if last is not server and last in self.peers_of(node):
            self.tell(node, last)
        self._rank_0_of[node.node_id] = order.assignment.rank, server
        node.post(Connected(order.assignment.round_id, order.address))

    def lose_connections(self, node: Node | None) -> None:
        """The other ends of this node's connections take it for dead."""
        if node is None or not self.world.plan.peer_connections:
            return
        for member_id, (rank, rank_0) in self._rank_0_of.items():
            if rank_0 is node and 0 < rank <= LAST_REPORTING_RANK:
                self._report(self.world.by_id[member_id], node)
            elif member_id == node.node_id and rank_0 is not node:
                self._report(rank_0, node)

    def silence(self, node: Node, seconds: float) -> None:
        """Nothing passes on this node's connections for a time. Each end notices after 3 to 4 s."""
        if not self.world.plan.peer_connections:
            return
        self.silent_until[node.node_id] = max(self.silent_until.get(node.node_id, 0), self.world.agenda.now + seconds)
        for member_id, (rank, rank_0) in self._rank_0_of.items():
            member = self.world.by_id[member_id]
            if rank == 0 or node not in (member, rank_0):
                continue
            for end, other, reports in ((rank_0, member, True), (member, rank_0, rank <= LAST_REPORTING_RANK)):
                noticed = self.world.rng.uniform(3.0, 4.0)
                if noticed < seconds:
                    self.world.agenda.after(noticed, end.happen, end.post, PeerSilent(other.node_id, reports))
                if noticed < seconds < math.inf:
                    self.world.agenda.after(seconds + 0.2, end.happen, end.post, PeerHeard(other.node_id))

    def peers_of(self, node: Node) -> list[Node]:
        """The live nodes to which this one has a connection that works."""
        if not self.world.plan.peer_connections or self._is_silent(node):
            return []
        _, own = self._rank_0_of.get(node.node_id, (0, node))
        members = self._rank_0_of.items() if node in self.servers.values() else ()
        ends = [own, *(self.world.by_id[name] for name, (_, rank_0) in members if rank_0 is node)]
        return [end for end in ends if end is not node and end.alive and not self._is_silent(end)]

    def _is_silent(self, node: Node) -> bool:
        return self.silent_until.get(node.node_id, 0) > self.world.agenda.now

    def send(self, node: Node, heartbeat: PeerCutOff) -> None:
        """Carry a heartbeat to the node's peers. Each answers with its news; only the first ranks note it."""
        for other in self.peers_of(node):
            self.world.agenda.after(0.001, other.happen, self.tell, other, node)
            if self._rank_0_of.get(other.node_id, (0,))[0] <= LAST_REPORTING_RANK:
                self.world.agenda.after(0.001, other.happen, other.post, heartbeat)

    def tell(self, node: Node, other: Node) -> None:
        """Carry the register that a node knows to another, once."""
        known = node.session.replica.own_job_register
        way = (node.node_id, other.node_id)
        if known is not None and self._told.get(way) is not known:
            self._told[way] = known
            self.world.agenda.after(0.001, other.happen, other.post, PeerTold(known))

    def _report(self, reporter: Node, dead: Node) -> None:
        delay = self.world.rng.uniform(0.001, 2 * RECONNECT_SECONDS)
        self.world.agenda.after(delay, reporter.happen, reporter.post, PeerDied(dead.node_id))
