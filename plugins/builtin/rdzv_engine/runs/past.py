"""Reads the history of a run, and what it adds to the present: hosts, failures, and the end.

Several nodes write a history, so its events may come late or twice. A job has *stopped* if all its nodes have gone
before its end. A killed node cannot write that, so a member keeps writing a ``JobStopped`` in advance: a *sign of
life*. It counts only if it turns out that no node was left after it.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain, pairwise

from rdzv_core.backend import CoordinationBackend
from rdzv_core.errors import visible
from rdzv_core.events import (
    Event,
    HostDrained,
    JobDiffers,
    JoinGivenUp,
    JoinVetoed,
    MembersLost,
    NodeFailed,
    NoticeGiven,
    ProgressResumed,
    RoundCompleted,
    RoundDecided,
    RoundStalled,
    RunClosed,
    StartedOver,
    TrainingChanged,
)
from rdzv_core.text import count_nodes, some
from rdzv_engine.history.entries import JobStopped, decode_event
from rdzv_engine.history.job_totals import TOGETHER, Notes
from rdzv_engine.machine.missing_nodes import NAMED
from rdzv_engine.machine.overview import GAVE_UP, NodeOverview, Past, PastFailure
from rdzv_engine.machine.register import Closed
from rdzv_engine.machine.round_ids import facts_of


def read_history(backend: CoordinationBackend) -> Iterator[Event]:
    """The events of a run, oldest first, without what others may have stored."""
    return read_events(backend.history())


def read_events(entries: Iterable[bytes], *, has_nodes: bool = True) -> Iterator[Event]:
    """Read events from JSON; leave out other things, and events that are not in a history.

    Without ``has_nodes``, the last round of a job that has not ended gets a :class:`JobStopped`.
    """
    unique_entries = dict.fromkeys(entries)  # a write whose answer was lost is repeated
    events = [event for entry in unique_entries if (event := decode_event(entry))]
    ordered = _put_decisions_first(events)
    yield from _drop_repeats(_keep_real_stops(ordered, has_nodes=has_nodes))


def _put_decisions_first(events: Iterable[Event]) -> list[Event]:
    """Put the decision of each round before its completion. Two nodes write them, and the leader may be the slower."""
    groups: list[list[Event]] = []  # each event has its own, except for a late decision
    group_of_completion: dict[tuple[int, str], list[Event]] = {}
    for event in events:
        if isinstance(event, RoundDecided):
            earlier_group = group_of_completion.pop((event.round, event.round_id), None)
            if earlier_group is not None:
                earlier_group.insert(0, event)
                continue

        group = [event]
        groups.append(group)
        if isinstance(event, RoundCompleted):
            group_of_completion[event.round, event.round_id] = group
    return list(chain.from_iterable(groups))


def _drop_repeats(events: Iterable[Event]) -> Iterator[Event]:
    """Leave out what another node has reported already."""
    topics: set[tuple[str, int]] = set()
    gone: set[str] = set()
    for event in events:
        if isinstance(event, RoundDecided):
            # Begin anew, because the next job under this run id has the same numbers.
            topics.clear()
            gone.clear()
            yield event
        elif isinstance(event, ProgressResumed | StartedOver | TrainingChanged | JobDiffers):
            # Several members write these. A job may differ in several ways at once.
            topic = event.reason if isinstance(event, JobDiffers) else event.name
            if (topic, event.round) not in topics:
                topics.add((topic, event.round))
                yield event
        elif isinstance(event, MembersLost | NoticeGiven) and event.node_ids:
            # A new leader may report these nodes again.
            news = _without_nodes(event, gone)
            gone.update(event.node_ids)
            if news is not None:
                yield news
        else:
            yield event


def _without_nodes(event: MembersLost | NoticeGiven, known_ids: set[str]) -> Event | None:
    """Return None if the event names only known nodes. A loss is cut down to the new ones."""
    nodes = zip(event.node_ids, event.hosts, strict=False)
    new_nodes = [(node_id, host) for node_id, host in nodes if node_id not in known_ids]
    if not new_nodes:
        return None
    if isinstance(event, MembersLost) and len(new_nodes) < len(event.node_ids):
        node_ids, hosts = zip(*new_nodes, strict=True)
        return replace(event, lost=len(new_nodes), node_ids=node_ids, hosts=hosts)
    return event


def _keep_real_stops(events: Sequence[Event], *, has_nodes: bool) -> Iterator[Event]:
    """Keep only the signs of life after which no node was left. Such a one stands for the nodes that went with it."""
    starts = [index for index, event in enumerate(events) if isinstance(event, RoundDecided)]
    rounds = [events[start:end] for start, end in pairwise([0, *starts, len(events)])]

    for this_round, next_round in pairwise([*rounds, ()]):
        signs = [event for event in this_round if isinstance(event, JobStopped)]
        if signs and _has_stopped(this_round, next_round, has_nodes):
            last_sign = max(signs, key=lambda sign: sign.at)
            yield from _until_stop(this_round, last_sign)
        else:
            yield from (event for event in this_round if not isinstance(event, JobStopped))


def _until_stop(events: Sequence[Event], stop: JobStopped) -> Iterator[Event]:
    """Leave out what only follows from the stop: its losses, and the close that keeps old nodes from going on."""
    interrupted_ids = Notes.of(events).interrupted

    # A lost node is a fault only if others have outlived it, and waited for a replacement.
    are_losses_faults = stop.waited >= TOGETHER
    for event in events:
        if event is stop:
            are_losses_faults = False  # the nodes that go from now on go with the job
            yield replace(stop, interrupted=bool(interrupted_ids))
        elif isinstance(event, MembersLost):
            were_interrupted = bool(event.node_ids) and interrupted_ids.issuperset(event.node_ids)
            if are_losses_faults and not were_interrupted:
                yield event
        elif not isinstance(event, JobStopped | RunClosed):
            yield event


def _has_stopped(this_round: Sequence[Event], next_round: Sequence[Event], has_nodes: bool) -> bool:
    """Whether all nodes have gone in ``this_round``. Takes the events of two rounds; the second may have none."""
    notes = Notes.of(this_round)

    # If a node of the next round has closed the run, it had found the job stopped. That is no outcome of the job.
    successors = {event.node_id for event in next_round}
    closes = [event for event in this_round if isinstance(event, RunClosed)]
    outcomes = {close.outcome for close in closes if close.node_id not in successors}
    if outcomes:
        return outcomes == {"failed"} and bool(notes.interrupted)  # Ctrl-C closes a run as failed

    if next_round:
        return notes.has_gap_before(Notes.of(next_round))
    return not has_nodes


def hosts_of(events: Iterable[Event]) -> dict[str, str]:
    """The host of each node that a history knows, by node id."""
    hosts: dict[str, str] = {}
    for event in events:
        if not hosts.get(event.node_id):
            hosts[event.node_id] = str(getattr(event, "addr", ""))  # only some events have their writer's address
        if isinstance(event, RoundDecided):
            hosts.update(zip(event.joined_ids, event.joined, strict=False))  # older versions wrote no ids
    return {node_id: visible(host) for node_id, host in hosts.items() if host}


def sentences(events: Sequence[Event]) -> list[str]:
    """The sentences of a history, fit for a terminal, with the host after each node id."""
    hosts = hosts_of(events)

    def with_host(word: re.Match[str]) -> str:
        node_id = word[0]
        if node_id not in hosts:
            return node_id
        host = f" ({hosts[node_id]})"
        is_named_already = word.string.startswith(host, word.end())
        return node_id if is_named_already else node_id + host

    lines = []
    has_given_up = False  # whether a node has given up since the last round was decided
    for event in events:
        if isinstance(event, JoinGivenUp):
            has_given_up = True
        elif isinstance(event, RoundDecided):
            has_given_up = False

        # Such a stop has the same name here as in `rdzv list` and `rdzv show`.
        line = event.log_line
        if has_given_up and isinstance(event, JobStopped):
            line = f"The job gave up after round {event.round}: {event.reason.rstrip('.')}."
        lines.append(visible(re.sub(r"[\w-]+", with_host, line)))
    return lines


def past_of(events: Sequence[Event]) -> Past:
    """Sum up the last job in a history: its run id may have had others before."""
    hosts = hosts_of(events)
    past = Past()
    for event in events[_start_of_last_job(events) :]:
        past = replace(_after(past, event, hosts), last_heard=_time(event))
    return past


def _start_of_last_job(events: Sequence[Event]) -> int:
    """Return the index after the last close that a round follows. Nodes that form no round are no new job."""
    start = 0
    after_last_close = 0
    for index, event in enumerate(events):
        if isinstance(event, RunClosed):
            after_last_close = index + 1
        elif isinstance(event, RoundDecided):
            start = after_last_close
    return start


def _after(past: Past, event: Event, hosts: Mapping[str, str]) -> Past:
    """Return what is known of the job after one more event. ``hosts`` has the host of each node id."""
    match event:
        case RoundDecided():
            return _after_decision(past, event, hosts)

        case MembersLost():
            lost = some(_named(event.hosts, hosts), NAMED) or count_nodes(event.lost)  # a leader may know no names
            return replace(_without(past, event.node_ids), failure=PastFailure(reason=f"lost {lost}", at=_time(event)))
        case NoticeGiven():
            return _without(past, event.node_ids)
        case JobStopped():
            return replace(past, stopped_at=_time(event), was_interrupted=event.interrupted)

        case RoundStalled():
            return replace(past, failure=PastFailure(reason=visible(event.reason), at=_time(event), is_hang=True))
        case NodeFailed():
            return replace(past, failure=PastFailure(reason=visible(event.reason), at=_time(event)))
        case StartedOver() | TrainingChanged():
            return replace(past, warnings={**past.warnings, event.name: visible(event.log_line)})

        case JoinVetoed():
            return replace(past, unfit=_with_latest(past.unfit, _unfit_node(event)))
        case HostDrained():
            return replace(past, drained=_with_latest(past.drained, _drained_node(event, hosts)))

        case JoinGivenUp() if past.end is not None and past.end.outcome != GAVE_UP:
            # The job had ended already, and keeps its outcome. This may be a spare that came late.
            return replace(past, gave_up_at=_time(event))
        case JoinGivenUp():
            return replace(past, end=_end(event, GAVE_UP))
        case RunClosed():
            return replace(past, end=_end(event, event.outcome))
    return past


def _after_decision(past: Past, event: RoundDecided, hosts: Mapping[str, str]) -> Past:
    # A decision lists only the hosts that have joined and left. A host may have several nodes, so they are counted.
    stayed = Counter[str]()
    if len(event.joined) != event.world:
        stayed = Counter(past.members) - Counter(_named(event.left, hosts))
    members = (*stayed.elements(), *_named(event.joined, hosts))

    # After a long pause, the same job counts from 1 again.
    command = facts_of(event.round_id).first_command
    is_same_job = event.round > 1 or command == past.command

    # A host that has joined is no longer kept out. And with round 1, the list of drained hosts is empty again.
    unfit = tuple(node for node in past.unfit if node.host not in event.joined)
    drained: tuple[NodeOverview, ...] = ()
    if event.round > 1:
        drained = tuple(node for node in past.drained if node.host not in event.joined)

    return Past(
        command=command,
        members=members,
        failure=past.failure if is_same_job else None,
        warnings=past.warnings if is_same_job else {},
        unfit=unfit,
        drained=drained,
    )


def _unfit_node(event: JoinVetoed) -> NodeOverview:
    host = visible(event.addr)
    reason = visible(f"{event.reason} ({_time(event)})")
    return NodeOverview(state="unfit", rank=None, host=host, node_id=visible(event.node_id), pid=None, reason=reason)


def _drained_node(event: HostDrained, hosts: Mapping[str, str]) -> NodeOverview:
    host = hosts.get(event.host, visible(event.host))  # it may be the id of one node
    return NodeOverview(state="drained", rank=None, host=host, node_id="", pid=None, reason=visible(event.reason))


def _with_latest(nodes: Iterable[NodeOverview], latest: NodeOverview) -> tuple[NodeOverview, ...]:
    """Add a node, in place of earlier ones of its host."""
    return *(node for node in nodes if node.host != latest.host), latest


def _end(event: RunClosed | JoinGivenUp, outcome: str) -> Closed:
    return Closed(by=visible(event.node_id), outcome=visible(outcome), reason=visible(event.reason), at=_time(event))


def _without(past: Past, node_ids: Iterable[str]) -> Past:
    """After the end, a leader takes the nodes that have given up before it for lost."""
    return past if past.end is not None else replace(past, gone=past.gone.union(node_ids))


def _named(names: Iterable[str], hosts: Mapping[str, str]) -> list[str]:
    """A leader writes the id of a node whose host it does not know."""
    return [hosts.get(name, visible(name)) for name in names]


def _time(event: Event) -> str:
    """The time of an event, without parts of a second."""
    return visible(re.sub(r"\.[0-9]+", "", event.at))
