"""What a run is doing, for somebody who looks at it from outside."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from rdzv_core.text import count_nodes, some
from rdzv_engine.machine.bad_nodes import stragglers
from rdzv_engine.machine.causes import stall_cause
from rdzv_engine.machine.hangs import find_delay
from rdzv_engine.machine.jobs import of_one_job
from rdzv_engine.machine.missing_nodes import NAMED, describe_nnodes
from rdzv_engine.machine.record import Record, most_common_nnodes, split_by_nnodes
from rdzv_engine.machine.register import Closed, Outlook, Register, Unfit
from rdzv_engine.machine.rules import Rules
from rdzv_engine.machine.verdicts import has_time_to_save
from rdzv_engine.machine.view import View, group_nodes, next_life

GAVE_UP = "gave up"
"""The outcome of a run whose nodes stopped waiting for a round."""

_LABELS = {"success": "succeeded", "failed": "failed", "closed": "closed", "ended": "ended", GAVE_UP: GAVE_UP}


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOverview:
    """One node of a run."""

    state: str
    """``running``, ``finished``, ``waiting``, ``leaving`` a run that has ended, ``lost``, ``stopped`` with its run,
    ``drained`` or ``unfit``."""
    rank: int | None
    host: str
    """Empty for a lost node that the history does not name."""
    node_id: str
    pid: int | None
    trouble: str = ""
    """What is wrong with a live node: ``failed``, ``stalled``, ``slow``, or ``draining`` until it has left."""
    reason: str = ""
    """Explains ``trouble``, or why the node is kept out."""

    @property
    def label(self) -> str:
        """The state for a table."""
        return "hung" if self.trouble == "stalled" else self.trouble or self.state


@dataclass(frozen=True, slots=True, kw_only=True)
class Overview:
    """One run."""

    state: str
    """``unknown``, ``waiting``, ``running``, ``restarting``, ``closed``, or ``unreadable``. Without nodes:
    ``stopped`` after Ctrl-C, else ``lost`` if none has closed the run, ``ended`` if only its history says how,
    ``unfit`` if all failed their checks."""
    sentence: str
    """What it does, or what it waits for."""
    nodes: tuple[NodeOverview, ...]
    """By rank; then those without one, in order of arrival."""
    kept_out: tuple[NodeOverview, ...] = ()
    """The nodes that are drained or have failed a health check."""
    outcome: str = ""
    """How it has ended: ``success``, ``failed``, ``ended``, ``closed`` by hand, or ``gave up`` waiting."""
    since: str = ""
    """When it ended or was lost, in UTC; empty if that is unknown."""

    @property
    def label(self) -> str:
        """The state for a list: of a job that is over, how it has ended."""
        return _LABELS.get(self.outcome, self.state)

    @property
    def alive(self) -> int:
        """The number of live nodes."""
        return sum(node.state not in ("lost", "stopped") for node in self.nodes)

    @property
    def rows(self) -> list[NodeOverview]:
        """For a table: the nodes, then those that are kept out, each once. A spare has the state ``spare``."""
        drains = {out.node_id or out.host: out for out in self.kept_out if out.state == "drained"}
        nodes, merged = [], set()
        for node in self.nodes:
            if drain := drains.get(node.node_id) or drains.get(node.host):
                merged.add(drain)
                nodes.append(replace(node, state=drain.state, reason=drain.reason))
            elif (self.state, node.state, node.rank) == ("running", "waiting", None):
                nodes.append(replace(node, state="spare"))
            elif (self.outcome, node.state) == (GAVE_UP, "stopped"):
                nodes.append(replace(node, state=GAVE_UP))
            else:
                nodes.append(node)
        return [*nodes, *(out for out in self.kept_out if out not in merged)]


@dataclass(frozen=True, slots=True, kw_only=True)
class PastFailure:
    """A loss, a failure or a stall in the history of a run."""

    reason: str
    at: str
    is_hang: bool = False

    def __str__(self) -> str:
        kind = "a hang: " if self.is_hang else ""
        return f"{kind}{self.reason} ({self.at})"


@dataclass(frozen=True, slots=True, kw_only=True)
class Past:
    """What is known of a run besides its register and records. Times are text."""

    members: tuple[str, ...] = ()
    """The hosts of the last round."""
    failure: PastFailure | None = None
    """The last loss, failure or stall."""
    warnings: Mapping[str, str] = field(default_factory=dict)
    """The last sentence of each kind of event that says that a restart has spoilt the training."""
    unfit: tuple[NodeOverview, ...] = ()
    drained: tuple[NodeOverview, ...] = ()
    """Those that leaders have drained. The register lists them too, but expires much sooner."""
    end: Closed | None = None
    gave_up_at: str = ""
    """When nodes that came after the end last gave up waiting for others."""
    gone: frozenset[str] = frozenset()
    """The ids of the members of the last round that were lost, or have given notice."""
    last_heard: str = ""
    """The time of the last entry in the history."""
    lost_at: str = ""
    """The time of a leader's last keep-alive."""
    stopped_at: str = ""
    """The last sign of life in the history, if no node is left."""
    was_interrupted: bool = False
    """The job has stopped at Ctrl-C."""
    command: str = ""
    """The checksum of the job's command."""


def overview(view: View, past: Past | None = None) -> Overview:
    """Say what a run is doing, or how it has ended."""
    past, register = past or Past(), view.register
    if past.was_interrupted and past.end is None and not view.records:
        sentence = f"The job was stopped with Ctrl-C at {past.stopped_at}."
        last = _nodes(view, {}) if register is not None and register.closed is None else ()
        nodes = tuple(replace(node, state="stopped") for node in last)
        seen = Overview(state="stopped", sentence=sentence, nodes=nodes, since=past.stopped_at)
    elif register is not None and register.closed is not None:
        is_stopped = past.was_interrupted and register.closed.outcome == "failed"
        stop = replace(register.closed, outcome="ended", reason="it was stopped with Ctrl-C")
        seen = _closed(view, stop if is_stopped else register.closed)
    elif not view.records:
        seen = _without_nodes(view, past)
    else:
        seen = _with_nodes(view)
    kept_out = (*(past.drained if register is None and not view.records else _drained(view)), *past.unfit)
    reason = past.failure.reason if past.failure else ""
    is_told = seen.state in ("waiting", "restarting") or reason in seen.sentence
    remarks = {
        "Hung": [node.host for node in seen.nodes if node.trouble == "stalled"],
        "Slow": [node.host for node in seen.nodes if node.trouble == "slow"],
        "Kept out": [node.host for node in kept_out if node.state == "drained"],
        "Unfit": [node.host for node in kept_out if node.state == "unfit"],
        "Last failure": [str(past.failure)] if past.failure and not is_told else [],
    }
    more = "".join(f" {what}: {some(names, NAMED)}." for what, names in remarks.items() if names)
    more += "".join(f" Warning: {sentence}" for sentence in past.warnings.values())
    return replace(seen, sentence=seen.sentence + more, kept_out=kept_out)


def _with_nodes(view: View) -> Overview:
    register, groups = view.register, group_nodes(view, overstayed=False)
    waiting = (*groups.back_at_barrier, *groups.newcomers)
    states = dict.fromkeys((r.node_id for r in view.records), "waiting")
    states |= {r.node_id: "running" for r in groups.in_round}
    states |= {r.node_id: "finished" for r in view.records if r.done}
    nodes = _nodes(view, states)
    if register is None or not register.round_id:
        return Overview(state="waiting", sentence=_awaited(view, waiting, _rules(view)), nodes=nodes)
    troubles = _troubles(view, register)
    nodes = tuple(replace(n, trouble=t[0], reason=t[1]) if (t := troubles.get(n.node_id)) else n for n in nodes)
    if has_time_to_save(view, groups) or not (register.must_restart or groups.has_dropouts):
        sentence = f"Round {register.round} runs on {count_nodes(register.world)}."
        silent = [node.host or node.node_id for node in nodes if node.state == "lost"]
        if groups.cut_off:
            sentence += f" At work, but cut off from the backend: {some(silent, NAMED)}."
            nodes = tuple(replace(node, state="running") if node.state == "lost" else node for node in nodes)
        elif silent:
            sentence += f" Not heard of any more: {some(silent, NAMED)}."
        if delay := find_delay(view.live_members, register.round, has_all_reports=view.has_all_reports):
            sentence += f" {delay.reason[0].upper()}{delay.reason[1:]}."
        if waiting:
            sentence += f" Waiting for a place: {_hosts(waiting)}."
        if register.notice is not None:
            more = ", or longer while they write" if register.notice.soft else ""
            sentence += f" Its workers have {register.notice.seconds:.0f} s to save{more}: {register.notice.reason}."
            if unsaved := [r for r in groups.in_round if not (r.done or r.report_on(register.round).saved)]:
                sentence += f" Not saved yet: {_hosts(unsaved)}."
        return Overview(state="running", sentence=sentence, nodes=nodes)
    reason = f" ({register.reason})" if register.reason else ""
    if register.outlook is Outlook.FAILING:
        sentence = f"Round {register.round} has failed with no restart left{reason}. Its workers get time to end."
    elif register.unfit is Unfit.MOST and (faults := [r.report.unfit for r in view.reporting if r.report.unfit]):
        sentence = f"Round {register.round} is over. Most hosts fail their checks, and wait: {faults[0]}."
    elif register.pause and not groups.absent:
        sentence = f"Round {register.round} is over{reason}. The next one follows a pause of {register.pause:g} s."
    elif groups.in_round:
        sentence = f"Round {register.round} restarts{reason}. Still running: {_hosts(groups.in_round)}."
    else:
        sentence = f"Round {register.round} is over{reason}. {_awaited(view, waiting, register.rules)}"
    return Overview(state="restarting", sentence=sentence, nodes=nodes)


def _without_nodes(view: View, past: Past) -> Overview:
    nodes = _nodes(view, {})
    if (end := past.end) is not None:
        sentence = _describe_end(end)
        if end.outcome == GAVE_UP:
            nodes = tuple(node if node.node_id in past.gone else replace(node, state="stopped") for node in nodes)
        if past.gave_up_at:
            sentence += f" Nodes that came later formed no round, and gave up at {past.gave_up_at}."
        return Overview(state="ended", sentence=sentence, nodes=nodes, outcome=end.outcome, since=end.at)
    if past.members or (view.register is not None and view.register.round_id):
        named = [node.host or node.node_id for node in nodes]
        hosts = named if nodes and all(node.host for node in nodes) else past.members or named
        known = past.stopped_at or past.lost_at
        since = known or (past.last_heard and f"{past.last_heard} or later")
        sentence = f"All nodes are lost{since and f' since {since}'}{': ' if hosts else ''}{some(hosts, NAMED)}."
        return Overview(state="lost", sentence=sentence, nodes=nodes, since=known)
    if past.unfit:
        return Overview(state="unfit", sentence="No node is here.", nodes=())
    sentence = "All nodes have left." if view.withdrawn else "No node has joined a run of this name."
    return Overview(state="unknown", sentence=sentence, nodes=())


def _closed(view: View, closed: Closed) -> Overview:
    again, leaving = next_life(view)
    sentence = _describe_end(closed)
    if leaving:
        sentence += f" These have not left yet: {_hosts(leaving)}."
    if again.records:
        sentence += f" It starts again. {_awaited(again, again.records, _rules(again))}"
    states = dict.fromkeys((r.node_id for r in leaving), "leaving")
    states |= dict.fromkeys((r.node_id for r in again.records), "waiting")
    nodes = _nodes(again, states, leaving)
    return Overview(state="closed", sentence=sentence, nodes=nodes, outcome=closed.outcome, since=closed.at)


def _describe_end(end: Closed) -> str:
    when = re.sub(r"\.[0-9]+", "", end.at)
    return f"The job ended at {when} ({'by hand' if end.by_hand else end.outcome}): {end.reason.rstrip('.')}."


def _troubles(view: View, register: Register) -> dict[str, tuple[str, str]]:
    """What is wrong with live members, and why, by node id. Of members that all stall, only the cause counts."""
    found = {n: ("slow", f"its steps take {factor:.1f} times the median") for n, factor in stragglers(view).items()}
    cause = stall_cause(view.live_members, register.round, has_all_reports=view.has_all_reports)
    for record in view.live_members:
        report = record.report_on(register.round)
        if exclusion := register.drain_reason(record.node_id, record.addr):
            found[record.node_id] = "draining", exclusion.reason
        elif report.failure:
            found[record.node_id] = "failed", report.failure
        elif cause is not None and cause.node is record and report.standstill:
            found[record.node_id] = "stalled", cause.reason
        elif report.stall and (cause is None or cause.node in (None, record)):
            found[record.node_id] = "stalled", f"rank {report.stall.rank} stopped at step {report.stall.step:,}"
    return found


def _drained(view: View) -> list[NodeOverview]:
    """A host is drained by its address, or one of its nodes by its id."""
    return [
        NodeOverview(
            state="drained",
            rank=None,
            host=view.hosts.get(name, name),
            node_id=name if name in view.hosts else "",
            pid=None,
            reason=exclusion.reason,
        )
        for name, exclusion in (view.register.drained if view.register is not None else {}).items()
    ]


def _awaited(view: View, present: Sequence[Record], rules: Rules) -> str:
    alike, others = split_by_nnodes(present, rules)
    counted = of_one_job(alike, rules.min_nodes, view.register, view.members or ())
    missing = rules.min_nodes - len(counted)
    if missing > 0:
        sentence = f"It waits for {missing} more: {len(counted)} of at least {rules.min_nodes} nodes are here."
    else:
        nodes_are = "1 node is" if len(counted) == 1 else f"{len(counted)} nodes are"
        sentence = f"{nodes_are} here: enough for a round, which starts when the last call is over."
    if len(counted) < len(alike):
        ids = {record.node_id for record in counted}
        sentence += f" Not counted, because of another job: {_hosts([r for r in alike if r.node_id not in ids])}."
    if others:
        sentence += f" Not counted, because it differs: {describe_nnodes(others)}."
    return sentence


def _rules(view: View) -> Rules:
    """Those of most nodes; keep-alives do not matter here."""
    low, high = most_common_nnodes(view.records)
    return Rules(min_nodes=low, max_nodes=high, interval=1, ttl=3)


def _nodes(view: View, states: dict[str, str], leaving: Sequence[Record] = ()) -> tuple[NodeOverview, ...]:
    ranks = view.members or {}
    live = [
        NodeOverview(state=states[r.node_id], rank=ranks.get(r.node_id), host=r.addr, node_id=r.node_id, pid=r.pid)
        for r in (*leaving, *view.records)
    ]
    lost = [
        NodeOverview(state="lost", rank=ranks[n], host=view.hosts.get(n, ""), node_id=n, pid=None) for n in view.gone
    ]
    return tuple(sorted([*lost, *live], key=lambda node: (node.rank is None, node.rank or 0)))


def _hosts(records: Sequence[Record]) -> str:
    return some([record.addr for record in records], NAMED)
