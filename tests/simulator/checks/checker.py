"""Passes what happens in a world to the invariants, and then to the ground truth."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from rdzv_core.events import Event
from rdzv_engine.machine.state.register import Register
from rdzv_engine.node.base.orders import Call, Close, Joined
from rdzv_engine.wire import decode_record, decode_register
from tests.simulator.checks.base import Invariant
from tests.simulator.checks.calm import Calm
from tests.simulator.checks.fair_failures import FairFailures
from tests.simulator.checks.fair_losses import FairLosses
from tests.simulator.checks.fair_notices import FairNotices
from tests.simulator.checks.ground_truth import Request, Write
from tests.simulator.checks.i1_agreement import Agreement
from tests.simulator.checks.i2_validity import Validity
from tests.simulator.checks.i3_monotone import Monotone
from tests.simulator.checks.i4_no_overlap import NoOverlap
from tests.simulator.checks.i5_final import Final
from tests.simulator.checks.i6_no_zombies import NoZombies
from tests.simulator.checks.i7_deadlines import Deadlines
from tests.simulator.checks.i7_progress import Progress
from tests.simulator.checks.i8_economy import Economy
from tests.simulator.checks.i9_truth import TrueSuccess
from tests.simulator.checks.i10_resilience import Resilience
from tests.simulator.checks.i11_clean_start import CleanStart
from tests.simulator.checks.sound import Sound
from tests.simulator.journal import Journal
from tests.simulator.plan import Fault

if TYPE_CHECKING:
    from tests.simulator.node import Node
    from tests.simulator.world import World

INVARIANTS: tuple[type[Invariant], ...] = (
    Monotone,
    Final,
    Agreement,
    Validity,
    NoOverlap,
    NoZombies,
    Progress,
    Deadlines,
    Economy,
    TrueSuccess,
    Resilience,
    CleanStart,
    Calm,
    FairFailures,
    FairLosses,
    FairNotices,
    Sound,
)
"""In the order in which they are asked. A write that breaks one of the first two often breaks others as a result."""

JUDGED_IF = {
    "I1": "two nodes have returned from one round",
    "I2": "a round has formed",
    "I3": "a node has replaced a register",
    "I4": "a round has followed one of which another member still lived",
    "I5": "a life with a round has ended, and the store has lost nothing since",
    "I6": "a node had lost its record or its round, and then reached the store or a peer",
    "I7": "after a fault, a node has waited for a round under the time limit, without extra time",
    "I8": "the calls of a join were counted",
    "I9": "a node has claimed a success",
    "I10": "a node has restarted after a failure or a loss, or a job has failed",
    "I11": "a second job has formed its first round",
    "calm": "a leader has called a member lost, or has restarted a healthy round for a new node",
    "fair": "a verdict on a node, a pause or a notice was compared with its cause",
    "sound": "a session has run",
}
"""When a schedule counts for an invariant. What an exception covers does not count."""


class Checker:
    """All invariants of one world. Each method may raise :class:`Broken`; :class:`Invariant` says when it is called."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._truth = world.truth
        self._journal = Journal()
        self._by_class = {kind: kind(world) for kind in INVARIANTS}
        self._all = list(self._by_class.values())

    def __getitem__[T: Invariant](self, kind: type[T]) -> T:
        """Return one invariant, for a moment that concerns no other."""
        return cast("T", self._by_class[kind])

    @property
    def judged(self) -> frozenset[str]:
        """The names of the invariants that have judged something."""
        return frozenset(invariant.name for invariant in self._all if invariant.has_judged)

    # --- the store ---------------------------------------------------------------------------------------

    def describe_request(self, node: Node, call: Call) -> Request | None:
        """Return what the node knows as it sends this call, if that writes the register."""
        if not call.name.startswith("set_state"):
            return None

        shutdown_in = None
        pending = next(iter(node.session.requests.deadline_by_request), None)
        if isinstance(pending, Close) and pending.only_own_round:
            shutdown_in = node.assignment.round_id if node.assignment is not None else ""

        # Decoding a large roster takes time, and only a new round needs it.
        register = decode_register(cast("bytes", call.args[0]))
        live = node.believed_live if self._is_new_round(register) else ()
        known = node.session.replica.own_job_register
        return Request(at=self._world.agenda.now, shutdown_in=shutdown_in, believed_live=frozenset(live), known=known)

    def on_call(self, node: Node, call: Call, request: Request | None, answer: Any) -> None:
        """The store has carried a call out."""
        args: Any = call.args
        now = self._world.agenda.now
        match call.name:
            case "keep_alive" if answer.known:
                self._truth.renewed_at[node] = now
            case "announce" if answer.known:
                self._truth.renewed_at[node] = now
                self._truth.note_record(decode_record(args[2]))
            case "publish":
                self._truth.note_pages(args[0], args[1])
            case "withdraw":
                self._on_withdrawal(node, args[0])
            case "set_state" | "set_state_for" if answer is not None:
                _, _, is_written = answer
                if is_written:
                    assert request is not None
                    self._on_write(node, decode_register(args[0]), request)

    def _on_withdrawal(self, node: Node, withdrawn_id: str) -> None:
        self._truth.withdrawn_at[withdrawn_id] = self._world.agenda.now
        if withdrawn_id == node.node_id:
            for invariant in self._all:
                invariant.on_withdrawal(node)

    def _on_write(self, node: Node, after: Register, request: Request) -> None:
        before = self._world.register
        if before is not None and self._world.key != node.key:
            self._truth.disturb()
            self[Resilience].check_live_job_keeps_its_run(node, before, after)
            if not after.round_id:
                return  # this register belongs to no job; it only frees the run for the new key
            before = None

        write = Write(node=node, before=before, after=after, request=request)
        for invariant in self._all:
            invariant.on_write(write)
        if self._is_new_round(after):
            for invariant in self._all:
                invariant.on_new_round(write)
        self._truth.note_write(write)

    def _is_new_round(self, register: Register) -> bool:
        return bool(register.round_id) and register.round_id not in self._truth.rounds

    # --- the nodes ---------------------------------------------------------------------------------------

    def on_join(self, node: Node) -> None:
        for invariant in self._all:
            invariant.on_join(node)

    def on_return(self, node: Node, joined: Joined) -> None:
        for invariant in self._all:
            invariant.on_return(node, joined)
        self._truth.rounds[joined.assignment.round_id].returned[node] = joined
        self._truth.life_of[node] = joined.assignment.life

    def on_join_error(self, node: Node, error: BaseException) -> None:
        for invariant in self._all:
            invariant.on_join_error(node, error)

    def on_event(self, node: Node, event: Event) -> None:
        self._journal.hear(event)
        for invariant in self._all:
            invariant.on_event(node, event)

    def on_fault(self, node: Node, fault: Fault) -> None:
        """A fault is about to strike this node."""
        if fault is not self._truth.only_fault:
            return
        crew = node.agent.crew
        if crew is None or not crew.is_at_work:
            return
        register = self._world.register
        if register is None or register.must_restart:
            return

        for invariant in self._all:
            invariant.on_only_fault(node, crew, fault)

    # --- time --------------------------------------------------------------------------------------------

    def on_tick(self) -> None:
        self._truth.note_tick()
        for invariant in self._all:
            invariant.on_tick()

    def on_end(self) -> None:
        for invariant in self._all:
            invariant.on_end()
