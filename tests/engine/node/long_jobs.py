"""The README's long job on real sessions and a fake clock, round by round. Each node has a letter as its name."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from rdzv_core.events import Event, HostSwapped
from rdzv_core.options import HANDLER_OPTIONS, read_options
from rdzv_engine.machine.state.record import COMMAND_ATTRIBUTE
from rdzv_engine.machine.state.report import WorkerFailure
from rdzv_engine.node.base.orders import WorkersEnded
from rdzv_engine.runtime.building import _leader_policy
from tests.engine.node.bad_hosts import Defect
from tests.engine.node.story_player import FailingRun, StoryPlayer
from tests.engine.node.worker_errors import NO_MEMORY, OUTAGE

README_OPTIONS = {"drain_bad_nodes": True, "hang_timeout": "5m", "stall_timeout": "1h"}
SLOW_START = {"start": 180, "reports_steps": False}
"""Each round of such a script counts as progress, so its job never gives up."""

HOUR = 3600
JOIN_TIMEOUT = 900


class LongJob(FailingRun):
    """A job whose workers need ``start`` seconds to reach their first step. They wait for a failed peer, as in NCCL."""

    def __init__(
        self,
        members: str = "ab",
        spares: str = "x",
        *,
        options: dict = README_OPTIONS,
        min_nodes: int | None = None,
        max_restarts: int = 100,
        start: int = 20,
        reports_steps: bool = True,
        records: dict[str, dict] | None = None,
    ) -> None:
        StoryPlayer.__init__(self)
        low, high = min_nodes or len(members), len(members)
        policy = _leader_policy(read_options(HANDLER_OPTIONS, config=options), low, high)
        self.settings = {"low": low, "high": high, "policy": policy, "interval": 100.0, "ttl": 300.0}  # few keep-alives

        self._max_restarts = max_restarts
        self._start = start
        self._reports_steps = reports_steps
        self._step = 0
        self._crashes = Counter()
        self.rounds: list[str] = []
        """The members of each round, in order of rank."""

        for name in members + spares:
            self.add(name, **(records or {}).get(name, {}))
        self._await_round()

    def add(self, name: str, **record) -> None:
        """Start a launcher with the job's command."""
        self.nodes[name] = self.cluster.node(name, **self.settings)
        self.join(self.nodes[name], JOIN_TIMEOUT, attrs={COMMAND_ATTRIBUTE: "5d41402a"}, **record)
        self.cluster.settle()

    @property
    def has_ended(self) -> bool:
        return self.cluster.register.closed is not None

    @property
    def ranks(self) -> str:
        """The members in order of rank; empty if the job has ended."""
        if self.has_ended:
            return ""
        live = [name for name in self.members if not self.nodes[name].over]
        return "".join(sorted(live, key=lambda name: self.nodes[name].session.follower.stage.assignment.rank))

    @property
    def swaps(self) -> dict[int, str]:
        """The member that each round has swapped out."""
        return {event.round: event.host.removeprefix("host-") for event in self.events(HostSwapped)}

    def events(self, kind: type[Event]) -> list[Event]:
        return [event for node in self.nodes.values() for event in node.events if isinstance(event, kind)]

    # --- ways to end a round. The workers first train for ``trains`` seconds. ----------------------------

    def crash_on(self, names: str, failure: WorkerFailure, trains: int = 0, **reported) -> None:
        """The workers of these members fail, in this order. ``reported`` replaces what all say of their steps."""
        members = self.ranks
        reported = {"step": self._train(trains), **reported}

        self._crashes.update(names)
        out_of_restarts = [name for name in names if self._crashes[name] > self._max_restarts]
        for name in names:
            final = name in out_of_restarts
            self.nodes[name].tell(WorkersEnded(failure=failure, allowed=self._max_restarts, final=final, **reported))
            self.wait(0.2)

        self.wait(3)  # the others wait for errors of their own
        self._restart(members, stopped=bool(out_of_restarts), **reported)

    def hang(self, behind: str = "", collectives: int = 1) -> None:
        """All members wait in a collective, except the one that is ``behind``."""
        members = self.ranks
        self.wait(self._start + 300)
        for name in members:
            place = f"load {collectives - 1}" if name == behind else f"backward {collectives}"
            self.do(f"{name}: stand {place} 300")
        self.do("wait 1", f"{' '.join(members)}: show_stack all_reduce")
        assert self.cluster.register.is_restart_ordered

        self._restart(members, step=None)

    def lose(self, name: str, trains: int = 0, **reported) -> None:
        reported = {"step": self._train(trains), **reported}
        self.do(f"{name}: leave", "wait 1")
        self._restart(self.ranks, **reported)

    def restart_by_hand(self) -> None:
        self.do("ask_for_restart")
        self._restart(self.ranks, step=None)

    # --- many rounds -------------------------------------------------------------------------------------

    def have_outage(self, rounds: int, ranks: slice = slice(None), failure: WorkerFailure = OUTAGE) -> None:
        """After hours of training, a server that these ranks need is down for so many rounds."""
        self.crash_on(self.ranks[ranks], failure, trains=2 * HOUR)
        for _ in range(rounds - 1):
            self.crash_on(self.ranks[ranks], failure)

    def have_bad_hosts(self, names: str, failure: WorkerFailure = NO_MEMORY) -> None:
        """These hosts fail in each round, until none is a member or the job has ended."""
        self.repeat(lambda: self.crash_on(self._members_among(names), failure), while_member=names)

    def have_defect(self, name: str, defect: Defect) -> None:
        """This host ends each round, until it is no member or the job has ended."""
        if defect.first is not None:
            self.crash_on(name, defect.first, trains=HOUR // 2)
        self.repeat(lambda: self._show_defect(name, defect), while_member=name)

    def _show_defect(self, name: str, defect: Defect) -> None:
        match defect.shows_on, defect.error:
            case "itself", None:
                self.hang(behind=name)
            case "itself", error:
                self.crash_on(name, error)
            case "all", None:
                self.hang(collectives=0)
            case "all", error:  # the bad host fails last, which is the worst case
                self.crash_on(self.ranks.replace(name, "") + name, error)
            case _:
                raise NotImplementedError(defect)

    def repeat(self, end_round: Callable[[], None], while_member: str | None = None) -> None:
        """End each round in this way, as long as the job runs with one of the nodes in ``while_member``, or any."""
        while self._members_among(while_member or self.ranks):
            assert len(self.rounds) < 200, "the job neither recovers nor ends"
            end_round()

    def _members_among(self, names: str) -> str:
        return "".join(name for name in names if name in self.ranks)

    def _train(self, seconds: int) -> int | None:
        """Return the last step that the workers report."""
        self.wait(self._start + seconds)
        self._step += seconds
        return self._step if seconds and self._reports_steps else None

    def _restart(self, members: str, **reported) -> None:
        for name in members:
            self.nodes[name].tell(WorkersEnded(**reported))
        self.cluster.settle()

        if not self.has_ended:
            self.do(f"{' '.join(members)}: join {JOIN_TIMEOUT}")
            self._await_round()

    def _await_round(self) -> None:
        deadline = self.cluster.now + JOIN_TIMEOUT
        while not self.ranks and not self.has_ended:
            assert self.cluster.now < deadline, "no round forms"
            self.wait(2)
        if self.ranks:
            self.rounds.append(self.ranks)
