"""Repairs of the protocol, each taken out, and the law that must miss it."""

from __future__ import annotations
import __future__

import inspect
import math
import textwrap
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import FunctionType
from typing import Any

import pytest
from rdzv_testing.memory import Change, MemoryBackend

from rdzv_core.backend import KeepAliveAnswer, Token
from rdzv_engine.machine import data_loss, job_end, new_round, outcome, restarts, verdicts, view
from rdzv_engine.machine import decide as deciding
from rdzv_engine.machine import follow as following
from rdzv_engine.machine.register import Register
from rdzv_engine.node import following as acting
from rdzv_engine.node import leading, lease, newcomer, restoring
from rdzv_engine.node import workers as engine_workers
from rdzv_engine.node.contact import Contact
from rdzv_engine.node.cut_off_members import CutOffMembers
from rdzv_engine.node.following import Follower
from rdzv_engine.node.join_timeout import JoinTimeout
from rdzv_engine.node.leading import Tenure
from rdzv_engine.node.lease import Lease
from rdzv_engine.node.losses import Losses
from rdzv_engine.node.presence import Presence
from rdzv_engine.node.replica import Replica
from rdzv_engine.node.requests import Requests
from rdzv_engine.node.session import Session
from rdzv_engine.node.settings import SessionSettings
from rdzv_engine.node.stage import Joining
from rdzv_launcher.rules import supervise


@dataclass(frozen=True, slots=True, kw_only=True)
class Edit:
    """A part of the code, as it would be without the repair."""

    owner: Any
    name: str
    value: Any


def without(owner: Any, name: str, *edits: tuple[str, str]) -> Edit:
    """The function ``owner.name`` with pieces of its source replaced; each must be there exactly once."""
    function: FunctionType = inspect.getattr_static(owner, name)
    source = textwrap.dedent(inspect.getsource(function))
    for old, new in edits:
        assert source.count(old) == 1, f"{name} has {source.count(old)} times: {old}"
        source = source.replace(old, new)
    code = compile(source, f"<{name}, mutated>", "exec", flags=__future__.annotations.compiler_flag)
    found: dict[str, Any] = {}
    exec(code, function.__globals__, found)
    return Edit(owner=owner, name=name, value=found[name])


def constant(owner: Any, name: str, value: Any) -> Edit:
    assert hasattr(owner, name)
    return Edit(owner=owner, name=name, value=value)


@dataclass(frozen=True, slots=True, kw_only=True)
class Mutation:
    """One repair, how to take it out, and how that shows."""

    rule: str
    says: str
    """What the rule asks for."""
    changes: Callable[[], tuple[Edit, ...]]
    kinds: tuple[str, ...]
    """The kinds of faults that show it."""
    laws: frozenset[str]
    """The invariants that may be the first to break."""
    within: int = 400
    """Schedules within which it must show."""
    first: int = 0
    """The seed that is tried first, if it takes long to find one."""
    make_backend: type[MemoryBackend] = MemoryBackend

    @contextmanager
    def applied(self) -> Iterator[None]:
        changes = self.changes()
        with pytest.MonkeyPatch.context() as patch:
            for change in changes:
                patch.setattr(change.owner, change.name, change.value)
            yield


class StaleTokenWins(MemoryBackend):
    """Writes whatever token it is shown."""

    def set_state(self, state: bytes, token: Token | None = None) -> tuple[bytes, Token, bool] | None:
        with self._writing() as run:
            written = self._store._write(run, state)
            self._notify(Change.REGISTER)
            return written.state, written.token, True


class RevivesTheDead(MemoryBackend):
    """Answers that it knows a node, whatever it holds."""

    def keep_alive(self, *args: Any, **kwargs: Any) -> KeepAliveAnswer:
        answer = super().keep_alive(*args, **kwargs)
        return KeepAliveAnswer(
            known=True, leads=answer.leads, lease_remaining=answer.lease_remaining, token=answer.token
        )


def _never_seated(self: JoinTimeout) -> Iterator[Any]:
    yield from self._replica.read()
    return False


def _never_rejoins() -> tuple[Edit, ...]:
    stays_done = without(Follower, "finish", ("rejoins=message.rejoins", "rejoins=False"))
    return stays_done, constant(supervise, "_is_needed_again", lambda _: False)


LOSSES = ("Wipe", "Rollback", "LoseRegister", "LosePages", "loss and death")

MUTATIONS = {
    "a join gives no notice": Mutation(
        rule="19",
        says="each restart that no fault forces begins with a notice",
        changes=lambda: (constant(restarts, "planned_notice", lambda *_, **__: None),),
        kinds=("Leave",),
        laws=frozenset({"fair"}),
    ),
    "a soft notice ends on time": Mutation(
        rule="19",
        says="a planned restart waits for workers that write",
        changes=lambda: (without(verdicts, "_end_notice", ("if not notice.soft:", "if True:")),),
        kinds=("Leave",),
        laws=frozenset({"fair"}),
    ),
    "a member ignores a register of another key": Mutation(
        rule="10",
        says="a suspended job stops when it wakes beside a successor with another run key",
        changes=lambda: (without(Replica, "adopt", ("theirs is None or self.known is None", "True")),),
        kinds=("next job after kill",),
        laws=frozenset({"I6"}),
    ),
    "another command goes on with the rounds": Mutation(
        rule="10",
        says="when no node of a run lives, another command is a new job",
        changes=lambda: (constant(newcomer, "has_other_command", lambda *_: False),),
        kinds=("next job after signal",),
        laws=frozenset({"I11"}),
    ),
    "a record keeps a job out": Mutation(
        rule="10",
        says="only a live node can keep a job out",
        changes=lambda: (
            without(newcomer.Newcomer, "_check_whether_job_lives", ("isdisjoint(earlier)", "issubset(())")),
        ),
        kinds=("next job after power",),
        laws=frozenset({"I11"}),
    ),
    "adrift nodes are candidates": Mutation(
        rule="2",
        says="a node that claims another round is adrift: no candidate",
        changes=lambda: (without(view, "_sort_records", ("record.claim is not None or record.done", "record.done")),),
        kinds=("stubborn",),
        laws=frozenset({"I2", "I4"}),
    ),
    "a drained host is a candidate": Mutation(
        rule="5",
        says="a host that was taken out of the run is no member of a later round",
        changes=lambda: (
            without(view, "_sort_records", ("register.drain_reason(record.node_id, record.addr)", "False")),
        ),
        kinds=("Rival",),
        laws=frozenset({"I2"}),
    ),
    "failed rounds follow each other at once": Mutation(
        rule="18",
        says="rounds that fail again without progress get growing pauses",
        changes=lambda: (constant(verdicts, "LONGEST_PAUSE", 2),),
        kinds=("Bug",),
        laws=frozenset({"fair"}),
    ),
    "the first restart waits": Mutation(
        rule="18",
        says="the first restart is immediate",
        changes=lambda: (
            without(new_round, "pause_before_next_round", ("streak < 2", "streak < 1"), ("streak - 2", "streak - 1")),
        ),
        kinds=("FailWorkers",),
        laws=frozenset({"fair"}),
    ),
    "a bug that moves gets ever longer pauses": Mutation(
        rule="18",
        says="a job gets fewer pauses in a row than it has restarts",
        changes=lambda: (without(new_round, "pause_before_next_round", ("streak > allowed_restarts(view)", "False")),),
        kinds=("Bug",),
        laws=frozenset({"fair"}),
    ),
    "a bad card ends the job": Mutation(
        rule="18",
        says="a host whose card has used up the restarts is drained, and the job goes on",
        changes=lambda: (constant(job_end, "restart_without_bad_host", lambda *_: None),),
        kinds=("few restarts",),
        laws=frozenset({"fair"}),
    ),
    "a bug costs a host in place of the job": Mutation(
        rule="18",
        says="with no restart left, an error that may be the program's drains no host unless the job gets further",
        changes=lambda: (without(verdicts, "has_used_up_restarts", ("gets_further and ", "")),),
        kinds=("few restarts",),
        laws=frozenset({"fair"}),
    ),
    "each unfit host leaves": Mutation(
        rule="21",
        says="members wait for a fault that most of them have",
        changes=lambda: (without(verdicts, "classify_unfit", ("return Unfit.MOST", "return Unfit.FEW")),),
        kinds=("FailChecks",),
        laws=frozenset({"fair"}),
    ),
    "the first unfit host leaves": Mutation(
        rule="21",
        says="an unfit member waits until the others have run their checks",
        changes=lambda: (without(verdicts, "classify_unfit", ("Unfit.OPEN if", "Unfit.FEW if")),),
        kinds=("FailChecks",),
        laws=frozenset({"fair"}),
    ),
    "the last host to recover leaves": Mutation(
        rule="21",
        says="when a fault of most hosts ends, the last ones get time to recover",
        changes=lambda: (constant(verdicts, "RECOVERY", 0.0),),
        kinds=("FailChecks",),
        laws=frozenset({"fair"}),
    ),
    "one unfit host is most": Mutation(
        rule="21",
        says="a member that alone is unfit leaves",
        changes=lambda: (without(verdicts, "classify_unfit", ("len(unfit) >= majority", "unfit")),),
        kinds=("FailChecks",),
        laws=frozenset({"fair"}),
    ),
    "everybody is fit to judge": Mutation(
        rule="3",
        says="only who has been in unbroken contact may take silence for death",
        changes=lambda: (without(Contact, "is_informed", ("if not sent or", "return True\n    if not sent or")),),
        kinds=("Stall",),
        laws=frozenset({"I4", "calm"}),
    ),
    "old rosters are decided from": Mutation(
        rule="3",
        says="a decision whose roster is older than 2 s is made anew",
        changes=lambda: (constant(leading, "FRESH_ENOUGH", math.inf), constant(leading, "STALE", math.inf)),
        kinds=("old roster",),
        laws=frozenset({"I4"}),
        first=177,
    ),
    "a lost member does not matter to the others": Mutation(
        rule="6",
        says="a round that has lost a member is given up by those who have not returned from it",
        changes=lambda: (without(following, "_assigned", ("if register.lost:", "if False:")),),
        kinds=("CrashHost",),
        laws=frozenset({"I7"}),
    ),
    "a round without a bootstrap is never given up": Mutation(
        rule="6",
        says="without a bootstrap in time the round is given up",
        changes=lambda: (
            without(following, "_assigned", ("if waited >= node.bootstrap_timeout:", "if False:")),
            without(Follower, "wake_at", ("times.append(page.since + self._settings.bootstrap_timeout)", "pass")),
        ),
        kinds=("CrashHost", "Pause"),
        laws=frozenset({"I7"}),
    ),
    "a missing page is waited for": Mutation(
        rule="6",
        says="without its page for 3 s a node gives the round up",
        changes=lambda: (constant(following, "PAGE_PATIENCE", math.inf), constant(acting, "PAGE_PATIENCE", math.inf)),
        kinds=("no pages",),
        laws=frozenset({"I7"}),
    ),
    "larger than the world": Mutation(
        rule="7",
        says="waiting counts if the round would be larger than the live nodes still in it",
        changes=lambda: (
            without(
                restarts,
                "_count_waiting",
                ("> in_round", "> in_round + groups.absent + len(groups.back_at_barrier)"),
            ),
        ),
        kinds=("Crash", "FailWorkers", "leaving"),
        laws=frozenset({"I7"}),
    ),
    "newcomers of a moment count": Mutation(
        rule="7",
        says="a newcomer counts only when it is steady",
        changes=lambda: (without(restarts, "_newcomers_that_count", ("record.steady and ", "")),),
        kinds=("flapping",),
        laws=frozenset({"calm"}),
    ),
    "time as a spare counts": Mutation(
        rule="7",
        says="the time as a spare does not count against the join timeout",
        changes=lambda: (
            without(Joining, "due", ("self.deadline if self.spare_since is None else", "self.deadline if True else")),
            without(Follower, "wake_at", ("if joining.spare_since is None and", "if")),
        ),
        kinds=("spares",),
        laws=frozenset({"I7"}),
    ),
    "nobody is told of a lost member": Mutation(
        rule="8",
        says="survivors of a lost member are told",
        changes=lambda: (constant(restarts, "count_losses_to_announce", lambda *_: 0),),
        kinds=("Crash",),
        laws=frozenset({"I7"}),
    ),
    "a superseded node is not told": Mutation(
        rule="8",
        says="num_nodes_waiting() answers 1 when the round is superseded",
        changes=lambda: (without(Follower, "_superseded", ("waiting=1, restart=Restart.LOSS", "waiting=0")),),
        kinds=("Pause", "Partition"),
        laws=frozenset({"I6"}),
    ),
    "shutdown closes whatever round it is": Mutation(
        rule="9",
        says="shutdown() closes only the round that the node last returned from",
        changes=lambda: (without(Requests, "_owns", ("return assignment is not None and", "return True or")),),
        kinds=("late shutdown",),
        laws=frozenset({"I5"}),
    ),
    "shutdown looks once": Mutation(
        rule="9",
        says="shutdown() looks at each attempt whether the register still names its round",
        changes=lambda: (
            without(
                Requests,
                "_close",
                ("if close.only_own and not self._owns(register):", "if close.only_own and not owns:"),
                ("    while True:\n", "    owns = self._owns(self._replica.stored)\n    while True:\n"),
            ),
        ),
        kinds=("lost race of a shutdown",),
        laws=frozenset({"I5"}),
    ),
    "a leader leaves without a word": Mutation(
        rule="9",
        says="a leader that leaves decides once without itself",
        changes=lambda: (without(Session, "_leave", ("if self.lease.tenure is not None and", "if False and")),),
        kinds=("leaving",),
        laws=frozenset({"I7"}),
    ),
    "a join that times out does not look again": Mutation(
        rule="9",
        says="a join timeout withdraws, then looks once more",
        changes=lambda: (constant(JoinTimeout, "_find_assignment", _never_seated),),
        kinds=("too few",),
        laws=frozenset({"I7"}),
        within=2000,
    ),
    "a lost register is not published again": Mutation(
        rule="13",
        says="a node publishes its register again if the store has none or an older one",
        changes=lambda: (without(Follower, "_interpret_register", ("self._replica.known", "None")),),
        kinds=LOSSES,
        laws=frozenset({"I4", "I5", "I7"}),
    ),
    "an old life is written over a new one": Mutation(
        rule="13",
        says="a node publishes its register again only in the same life; another life supersedes it",
        changes=lambda: (constant(Register, "precedes", lambda old, new: old.revision < new.revision),),
        kinds=("another life",),
        laws=frozenset({"I3"}),
        within=800,
        first=239,
    ),
    "no rollcall": Mutation(
        rule="13",
        says="a leader that cannot read a page asks everybody for a claim",
        changes=lambda: (constant(data_loss, "_start_roll_call", lambda *_: None),),
        kinds=("loss and death",),
        laws=frozenset({"I2", "I4", "calm"}),
        within=1000,
        first=991,
    ),
    "no hold": Mutation(
        rule="13",
        says="a leader that met a loss decides nothing for two intervals",
        changes=lambda: (constant(data_loss, "HOLD_INTERVALS", 0.0),),
        kinds=LOSSES,
        laws=frozenset({"I2", "I4", "calm"}),
        first=182,
    ),
    "the store never says that it does not know": Mutation(
        rule="13",
        says="a keep-alive whose record the store has lost is answered: not known",
        changes=lambda: (),
        kinds=("Wipe", "Stall"),
        laws=frozenset({"I6", "I7"}),
        make_backend=RevivesTheDead,
    ),
    "a node that is done never restarts": Mutation(
        rule="15",
        says="a member that is done joins the next round with the others",
        changes=_never_rejoins,
        kinds=("last seconds",),
        laws=frozenset({"I10"}),
    ),
    "a victim's failure ends the job": Mutation(
        rule="15",
        says="with no restart left, the job fails only when no member can turn out to be lost",
        changes=lambda: (
            without(
                outcome,
                "_out_of_restarts",
                ("all(record.done or", "any(record.done or"),
            ),
        ),
        kinds=("PowerOff",),
        laws=frozenset({"I10"}),
    ),
    "SIGTERM is no excuse": Mutation(
        rule="15",
        says="a job without restarts waits for the replacement of a node that has left after SIGTERM",
        changes=lambda: (constant(Follower, "excuse", lambda *_: ()),),
        kinds=("leaving",),
        laws=frozenset({"I10"}),
    ),
    "a lost member has finished": Mutation(
        rule="15",
        says="a success needs the report of every member",
        changes=lambda: (without(deciding, "end_of_job", ("if groups.done >=", "if groups.done + groups.lost >=")),),
        kinds=("last seconds",),
        laws=frozenset({"I9"}),
    ),
    "status 0 is enough": Mutation(
        rule="15",
        says="workers that end after a signal or a notice have not finished",
        changes=lambda: (without(supervise, "_judge", ("if has_finished else", "if True else")),),
        kinds=("Preempt",),
        laws=frozenset({"I9"}),
    ),
    "the revision alone orders two histories": Mutation(
        rule="13",
        says="an older round never replaces a newer one",
        changes=lambda: (
            without(Register, "precedes", ("self.round < other.round", "self.revision < other.revision")),
        ),
        kinds=("old primary",),
        laws=frozenset({"I3", "I5"}),
        within=1500,
        first=484,
    ),
    "a newer round undoes a close by hand": Mutation(
        rule="13",
        says="nothing replaces a close by hand",
        changes=lambda: (without(Register, "precedes", ("return False", "return self.round < other.round")),),
        kinds=("closed after a failover",),
        laws=frozenset({"I5"}),
    ),
    "overstayers block for ever": Mutation(
        rule="16",
        says="a member that stays too long after it was told is adrift",
        changes=lambda: (constant(deciding, "_deadline_to_leave", lambda *_: None),),
        kinds=("stubborn",),
        laws=frozenset({"I7"}),
    ),
    "a member that is asked does not answer": Mutation(
        rule="8",
        says="a member that is asked writes its record again",
        changes=lambda: (constant(Presence, "answer_if_asked", lambda *_: None),),
        kinds=("SilentLink",),
        laws=frozenset({"fair"}),
    ),
    "silence is left to the TTL": Mutation(
        rule="8",
        says="a silent member that does not answer is withdrawn",
        changes=lambda: (constant(Losses, "_is_reliable", lambda *_: False),),
        kinds=("PowerOff",),
        laws=frozenset({"fair"}),
    ),
    "a member lives only through the store": Mutation(
        rule="8",
        says="a member that says on its connection that it lives is not lost",
        changes=lambda: (constant(CutOffMembers, "own_plea", lambda *_: None),),
        kinds=("Partition",),
        laws=frozenset({"fair"}),
    ),
    "an open connection is enough": Mutation(
        rule="8",
        says="a plea holds for one interval",
        changes=lambda: (without(CutOffMembers, "take", ("now + self._settings.rules.interval", "now + 1000")),),
        kinds=("cut off, then gone",),
        laws=frozenset({"I6"}),
    ),
    "stalls are left to the collective": Mutation(
        rule="17",
        says="a round restarts when all its workers have stalled",
        changes=lambda: (constant(verdicts, "stall_cause", lambda *_, **__: None),),
        kinds=("HangWorkers",),
        laws=frozenset({"fair"}),
    ),
    "hosts are drained below the minimum": Mutation(
        rule="18",
        says="a host is drained only if the minimum is left",
        changes=lambda: (constant(verdicts, "_can_do_without", lambda *_: True),),
        kinds=("BadHost",),
        laws=frozenset({"I2"}),
    ),
    "victims are suspects": Mutation(
        rule="18",
        says="a worker that has only lost a peer is not blamed",
        changes=lambda: (without(engine_workers, "_with_failure", ("evidence=failure.evidence, ", "")),),
        kinds=("BadHost",),
        laws=frozenset({"fair"}),
    ),
    "failures are forgotten": Mutation(
        rule="18",
        says="the next round carries the ledger on",
        changes=lambda: (without(new_round, "_register_of_round", ("ledger=last.ledger", "ledger=None")),),
        kinds=("BadHost",),
        laws=frozenset({"fair"}),
    ),
    "a notice gives no time": Mutation(
        rule="19",
        says="the round restarts when all have saved, or when the time is over",
        changes=lambda: (without(deciding, "intervene", ("if wanted.delay:", "if False:")),),
        kinds=("GiveNotice",),
        laws=frozenset({"fair"}),
    ),
    "a failure or a loss ends a notice": Mutation(
        rule="19",
        says="the others keep their time to save",
        changes=lambda: (constant(deciding, "has_time_to_save", lambda *_: False),),
        kinds=("GiveNotice",),
        laws=frozenset({"fair"}),
    ),
    "a closed register stays only for closed_ttl": Mutation(
        rule="10",
        says="the end of a job stays for as long as a node may be without its store",
        changes=lambda: (constant(SessionSettings, "keep_after", lambda settings, _: settings.closed_ttl),),
        kinds=("back after the end",),
        laws=frozenset({"I5"}),
    ),
    "a missing register is lost data": Mutation(
        rule="10",
        says="a node looks for the end of its job in the history before it writes its register again",
        changes=lambda: (constant(restoring, "may_have_missed_end", lambda *_: False),),
        kinds=("back after the end",),
        laws=frozenset({"I5"}),
    ),
    "only the store brings news": Mutation(
        rule="8",
        says="a member without its store hears of a restart from its peers",
        changes=lambda: (constant(Replica, "hear", lambda *_: None),),
        kinds=("left behind",),
        laws=frozenset({"I6"}),
    ),
    "a slow leader stays": Mutation(
        rule="11",
        says="a leader that cannot stay informed gives way to a faster node",
        changes=lambda: (constant(Lease, "give_way_if_slow", lambda *_, **__: None),),
        kinds=("stays slow",),
        laws=frozenset({"I7"}),
    ),
    "a slow leader gives way to any node": Mutation(
        rule="11",
        says="a leader stays if all nodes are as slow",
        changes=lambda: (without(lease, "able_to_lead", (" and not record.lags", "")),),
        kinds=("stays slow",),
        laws=frozenset({"fair"}),
        first=21,
    ),
    "a leader without answers renews its lease": Mutation(
        rule="11",
        says="a node that gets no answers sends no keep-alives",
        changes=lambda: (constant(Contact, "is_unanswered", lambda *_: False),),
        kinds=("one way",),
        laws=frozenset({"I7"}),
    ),
    "only the interval is stretched": Mutation(
        rule="3",
        says="a node whose keep-alives are slow stretches its TTL as well as its interval",
        changes=lambda: (constant(Presence, "_ttl", property(lambda presence: presence._settings.rules.ttl)),),
        kinds=("stays slow",),
        laws=frozenset({"I6", "I7"}),
        first=15,
    ),
    "a stale token wins": Mutation(
        rule="level 1",
        says="a stale token never wins",
        changes=lambda: (),
        kinds=("LoseLease", "Rival", "Pause"),
        laws=frozenset({"I1", "I2", "I3", "I4", "I5"}),
        make_backend=StaleTokenWins,
    ),
    # Mistakes that the simulator found in the session and the leader: each would be found again.
    "a new leader does not sleep": Mutation(
        rule="found",
        says="a leader that has not read the register waits for it",
        changes=lambda: (
            without(Lease, "wake_at", ("if self.tenure is None or not replica.is_read:", "if self.tenure is None:")),
        ),
        kinds=("Crash",),
        laws=frozenset({"sound"}),
    ),
    "a page of a round that was given up is waited for": Mutation(
        rule="found",
        says="nothing is due for a round that was given up",
        changes=lambda: (without(Follower, "wake_at", (" and stored.round > self.stage.last_round", "")),),
        kinds=("no pages",),
        laws=frozenset({"sound"}),
    ),
    "silence proves death after a loss of data": Mutation(
        rule="found",
        says="after a loss of data silence proves nothing for a TTL",
        changes=lambda: (
            without(Session, "_is_informed", (" and now - self.replica.lost_at > self._settings.rules.ttl", "")),
            without(Tenure, "_view", ("is_informed = False", "pass")),
        ),
        kinds=("forgotten member",),
        laws=frozenset({"calm"}),
    ),
    "a leader with rules of its own stays": Mutation(
        rule="found",
        says="a leader whose rules are not those of most lets another lead before the first round",
        changes=lambda: (constant(deciding, "_is_outvoted", lambda *_: False),),
        kinds=("other rules",),
        laws=frozenset({"I7"}),
    ),
    "an overstayer is taken for a newcomer": Mutation(
        rule="found",
        says="a member that the next round was formed without is adrift until it announces again",
        changes=lambda: (without(leading, "decide", ("if timers.overstayed:", "if False:")),),
        kinds=("stubborn",),
        laws=frozenset({"calm"}),
        within=1500,
        first=757,
    ),
    "members wait for a rank 0 that has given up": Mutation(
        rule="found",
        says="a round that is to re-form before it has a store is given up",
        changes=lambda: (without(following, "_assigned", ("if register.waiting or register.restart:", "if False:")),),
        kinds=("ForgetPages",),
        laws=frozenset({"I7"}),
    ),
    "a node without a page is no spare": Mutation(
        rule="found",
        says="who was not in the round that the register names is a spare, also if it could not read its page",
        changes=lambda: (
            without(following, "_at_barrier", ("Wait(spare=_is_spare(node, register, page)", "Wait(spare=False")),
        ),
        kinds=("no pages",),
        laws=frozenset({"I7"}),
    ),
    "the next life begins beside nodes of the last": Mutation(
        rule="10",
        says="a run begins anew when all nodes of before have left",
        changes=lambda: (without(leading, "decide", ("if leaving and now < due:", "if False:")),),
        kinds=("run again",),
        laws=frozenset({"I4"}),
    ),
    "members of a failed job go on": Mutation(
        rule="10",
        says="members whose workers still run are told to stop them when the job has failed",
        changes=lambda: (without(Follower, "_ended", ("closed.stops_workers", "False")),),
        kinds=("run again",),
        laws=frozenset({"I6"}),
    ),
    "newcomers begin a finished job again": Mutation(
        rule="found",
        says="a run whose members have all finished ends, also if others wait",
        changes=lambda: (
            without(deciding, "_decide_on_rounds", ("end = end_of_job(view, groups, policy)", "end = None")),
            *_never_rejoins(),
        ),
        kinds=("newcomer at the end",),
        laws=frozenset({"I5"}),
    ),
}
