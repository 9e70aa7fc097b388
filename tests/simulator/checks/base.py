"""What all invariants have in common: the moments at which they are asked."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar

from rdzv_core.events import Event
from rdzv_engine.node.base.orders import Joined
from tests.simulator.checks.ground_truth import Write
from tests.simulator.plan import Fault
from tests.simulator.workers import Crew

if TYPE_CHECKING:
    from tests.simulator.node import Node
    from tests.simulator.world import World


class Invariant:
    """One promise. A subclass overrides the ``on_`` methods that it needs.

    Each of its ``check_`` methods raises :class:`Broken` in one place, and needs a planted fault that fires it.
    """

    name: ClassVar[str]

    def __init__(self, world: World) -> None:
        self.world = world
        self.plan = world.plan
        self.truth = world.truth
        self.has_judged = False
        """What ``JUDGED_IF`` in ``checker.py`` says has happened, and no exception applied."""

    @property
    def now(self) -> float:
        """The simulated time."""
        return self.world.agenda.now

    def on_write(self, write: Write) -> None:
        """The store has taken a register. ``truth`` and ``world.register`` do not have it yet."""

    def on_new_round(self, write: Write) -> None:
        """That register names a round for the first time."""

    def on_withdrawal(self, node: Node) -> None:
        """A node has withdrawn its own record."""

    def on_join(self, node: Node) -> None:
        """A node goes to the barrier."""

    def on_return(self, node: Node, joined: Joined) -> None:
        """A node returns from a round."""

    def on_join_error(self, node: Node, error: BaseException) -> None:
        """A node's join has raised."""

    def on_event(self, node: Node, event: Event) -> None:
        """A node reports an event."""

    def on_only_fault(self, node: Node, crew: Crew, fault: Fault) -> None:
        """The first fault of the schedule is about to strike this member, while all workers are at work."""

    def on_tick(self) -> None:
        """A second has passed."""

    def on_end(self) -> None:
        """All nodes have ended."""


class Stopwatch:
    """Measures for each node how long a condition has held. Ask it at each tick."""

    def __init__(self) -> None:
        self._since: dict[Node, float] = {}

    def seconds(self, node: Node, *, holds: bool) -> float:
        """Return for how long it has held without a break."""
        if not holds:
            self._since.pop(node, None)
            return 0.0
        now = node.world.agenda.now
        return now - self._since.setdefault(node, now)

    def seconds_with_store(self, node: Node, *, holds: bool) -> float:
        """Return for how long it has held while the node has reached the store, however slowly."""
        if node.served_since is None:
            return self.seconds(node, holds=False)
        return min(self.seconds(node, holds=holds), node.world.agenda.now - node.served_since)
