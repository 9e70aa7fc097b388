"""Reads the history of a run, and what it adds to the present: hosts, failures, and the end."""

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
    seen: set[tuple[str, int]] = set()
    left: set[str] = set()
    events = filter(None, map(decode_event, dict.fromkeys(entries)))  # a write whose answer was lost is repeated
    for event in _find_stops([*_put_decisions_first(events)], has_nodes=has_nodes):
        if isinstance(event, RoundDecided):  # the next job under this run id has the same numbers
            seen, left = set(), set()
        elif isinstance(event, ProgressResumed | StartedOver | TrainingChanged | JobDiffers):  # several nodes write it
            topic = event.reason if isinstance(event, JobDiffers) else event.name
            if (topic, event.round) in seen:
                continue
            seen.add((topic, event.round))
        elif isinstance(event, MembersLost | NoticeGiven) and event.node_ids:  # a new leader may report them again
            new = [pair for pair in zip(event.node_ids, event.hosts, strict=False) if pair[0] not in left]
            left.update(event.node_ids)
            if not new:
                continue
            if isinstance(event, MembersLost) and len(new) < len(event.node_ids):
                node_ids, hosts = zip(*new, strict=True)
                yield replace(event, lost=len(new), node_ids=node_ids, hosts=hosts)
                continue
        yield event


def _put_decisions_first(events: Iterable[Event]) -> Iterator[Event]:
    """Put the decision of each round before its completion. Two nodes write them, and the leader may be the slower."""
    groups: list[list[Event]] = []
    completions: dict[tuple[int, str], list[Event]] = {}
    for event in events:
        if isinstance(event, RoundDecided) and (group := completions.pop((event.round, event.round_id), None)):
            group.insert(0, event)
            continue
        groups.append([event])
        if isinstance(event, RoundCompleted):
            completions[event.round, event.round_id] = groups[-1]
    return chain.from_iterable(groups)


def _find_stops(events: Sequence[Event], *, has_nodes: bool) -> Iterator[Event]:
    """Keep only the signs of life after which no node was left. Such a one stands for the nodes that went with it."""
    starts = [index for index, event in enumerate(events) if isinstance(event, RoundDecided)]
    rounds = [events[start:end] for start, end in pairwise([0, *starts, len(events)])]
    for own, following in pairwise([*rounds, ()]):
        signs = [event for event in own if isinstance(event, JobStopped)]
        stop = max(signs, key=lambda sign: sign.at) if signs and _has_stopped(own, following, has_nodes) else None
        if stop is None:
            yield from (event for event in own if not isinstance(event, JobStopped))
        else:
            yield from _until_stop(own, stop)


def _until_stop(events: Sequence[Event], stop: JobStopped) -> Iterator[Event]:
    """Leave out what only follows from the stop: its losses, and the close that keeps old nodes from going on."""
    interrupted, are_losses_faults = Notes.of(events).interrupted, stop.waited >= TOGETHER
    for event in events:
        if event is stop:
            are_losses_faults = False
            yield replace(stop, interrupted=bool(interrupted))
        elif isinstance(event, MembersLost):
            if are_losses_faults and not (event.node_ids and interrupted.issuperset(event.node_ids)):
                yield event
        elif not isinstance(event, JobStopped | RunClosed):
            yield event


def _has_stopped(own: Sequence[Event], following: Sequence[Event], has_nodes: bool) -> bool:
    """Takes the events of two rounds. If a node of the second has closed the run, it had found the job stopped."""
    notes, successors = Notes.of(own), {event.node_id for event in following}
    if ends := {event.outcome for event in own if isinstance(event, RunClosed) and event.node_id not in successors}:
        return ends == {"failed"} and bool(notes.interrupted)
    return notes.has_gap_before(Notes.of(following)) if following else not has_nodes


def hosts_of(events: Iterable[Event]) -> dict[str, str]:
    """The host of each node that a history knows, by node id."""
    hosts: dict[str, str] = {}
    for event in events:
        hosts[event.node_id] = hosts.get(event.node_id) or str(getattr(event, "addr", ""))
        if isinstance(event, RoundDecided):
            hosts.update(zip(event.joined_ids, event.joined, strict=False))  # older versions wrote no ids
    return {node_id: visible(host) for node_id, host in hosts.items() if host}


def sentences(events: Sequence[Event]) -> list[str]:
    """The sentences of a history, fit for a terminal, with the host after each node id."""
    hosts = hosts_of(events)

    def with_host(word: re.Match[str]) -> str:
        host = f" ({hosts[word[0]]})" if word[0] in hosts else ""
        return word[0] if word.string.startswith(host, word.end()) else word[0] + host

    lines, has_given_up = [], False
    for event in events:
        has_given_up = isinstance(event, JoinGivenUp) or (has_given_up and not isinstance(event, RoundDecided))
        line = event.log_line
        if has_given_up and isinstance(event, JobStopped):
            line = f"The job gave up after round {event.round}: {event.reason.rstrip('.')}."
        lines.append(visible(re.sub(r"[\w-]+", with_host, line)))
    return lines


def past_of(events: Sequence[Event]) -> Past:
    """Sum up the last job in a history: its run id may have had others before."""
    past, hosts = Past(), hosts_of(events)
    decided = max((n for n, event in enumerate(events) if isinstance(event, RoundDecided)), default=0)
    begin = max((n + 1 for n, event in enumerate(events[:decided]) if isinstance(event, RunClosed)), default=0)
    for event in events[begin:]:
        past = replace(_after(past, event, hosts), last_heard=_time(event))
    return past


def _after(past: Past, event: Event, hosts: Mapping[str, str]) -> Past:
    match event:
        case RoundDecided():
            is_all_new = len(event.joined) == event.world
            stayed = Counter[str]() if is_all_new else Counter(past.members) - Counter(_named(event.left, hosts))
            command = facts_of(event.round_id).first_command
            is_same_job = event.round > 1 or command == past.command
            return Past(
                command=command,
                members=(*stayed.elements(), *_named(event.joined, hosts)),
                failure=past.failure if is_same_job else None,
                warnings=past.warnings if is_same_job else {},
                unfit=tuple(node for node in past.unfit if node.host not in event.joined),
                drained=tuple(node for node in past.drained if node.host not in event.joined and event.round > 1),
            )
        case MembersLost():
            lost = some(_named(event.hosts, hosts), NAMED) or count_nodes(event.lost)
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
            host, node_id, reason = map(visible, (event.addr, event.node_id, f"{event.reason} ({_time(event)})"))
            node = NodeOverview(state="unfit", rank=None, host=host, node_id=node_id, pid=None, reason=reason)
            return replace(past, unfit=(*(other for other in past.unfit if other.host != host), node))
        case HostDrained():
            host, reason = hosts.get(event.host, visible(event.host)), visible(event.reason)
            node = NodeOverview(state="drained", rank=None, host=host, node_id="", pid=None, reason=reason)
            return replace(past, drained=(*(other for other in past.drained if other.host != host), node))
        case JoinGivenUp() if past.end is not None and past.end.outcome != GAVE_UP:  # such as a spare that came late
            return replace(past, gave_up_at=_time(event))
        case RunClosed() | JoinGivenUp():
            outcome = event.outcome if isinstance(event, RunClosed) else GAVE_UP
            by, outcome, reason = map(visible, (event.node_id, outcome, event.reason))
            return replace(past, end=Closed(by=by, outcome=outcome, reason=reason, at=_time(event)))
    return past


def _without(past: Past, node_ids: Iterable[str]) -> Past:
    """After the end, a leader takes the nodes that have given up before it for lost."""
    return past if past.end is not None else replace(past, gone=past.gone.union(node_ids))


def _named(names: Iterable[str], hosts: Mapping[str, str]) -> list[str]:
    """A leader writes the id of a node whose host it does not know."""
    return [hosts.get(name, visible(name)) for name in names]


def _time(event: Event) -> str:
    return visible(re.sub(r"\.[0-9]+", "", event.at))
