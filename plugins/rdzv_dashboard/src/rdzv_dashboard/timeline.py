"""Draws the history of a run as SVG: its hosts over time, its rounds, its faults and its waits."""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import TYPE_CHECKING, TypeAlias
from xml.etree.ElementTree import Element, SubElement, tostring

from rdzv_core.errors import visible
from rdzv_core.events import (
    Event,
    MembersLost,
    NodeFailed,
    NodesWaiting,
    NoticeGiven,
    RoundCompleted,
    RoundDecided,
    RoundStalled,
    RunClosed,
)
from rdzv_core.text import read_time

if TYPE_CHECKING:
    from rdzv_core.runs import Account

_Scale: TypeAlias = Callable[[float], float]
"""From a time to its place in the picture."""

_Fate: TypeAlias = tuple[bool, str]
"""Whether a node was there in a phase, and its fault at the end of it; empty without one."""

NO_HOST = "no single host"
"""The row for the faults that no host is blamed for."""

MARKS = {
    "lost": "m-5 -5l10 10m0 -10l-10 10",
    "failed": "m0 -7l7 13h-14z",
    "hung": "m0 -8l8 8l-8 8l-8 -8z",
    "preempted": "m-6 0a6 6 0 1 0 12 0a6 6 0 1 0 -12 0",
}
"""The shape of each fault, from its middle. Colour alone does not tell them apart."""

MINUTE, HOUR, DAY = 60, 3600, 86400
STEPS = (1, 5, 15, MINUTE, 5 * MINUTE, 15 * MINUTE, HOUR, 3 * HOUR, 6 * HOUR, DAY, 7 * DAY)
"""Seconds between two of the at most eight times on the axis."""

WIDTH, LEFT, RIGHT, TOP = 960, 200, 944, 116
"""The picture's width; where the bars begin and end; where the first host is. In pixels."""
LAST_LABEL = 932
"""The rightmost place for the middle of a time on the axis, so that the picture does not cut it off."""
GAP = 8
"""Between two rows."""

STYLE = """
svg { font: 13px system-ui, sans-serif; --paper: #fff; --ink: #1f2328; --soft: #59636e; --line: #d8dee4;
  --runs: #4a90d9; --waits: #d9a200; --lost: #cf222e; --hung: #8250df }
@media (prefers-color-scheme: dark) { svg { --paper: #0d1117; --ink: #e6edf3; --soft: #9198a1; --line: #30363d;
  --runs: #3f7fc4; --waits: #bb8009; --lost: #ff7b72; --hung: #d2a8ff } }
text { fill: var(--ink) } .soft { fill: var(--soft); font-size: 11px } .title { font-size: 16px; font-weight: 600 }
.paper { fill: var(--paper) } .line { stroke: var(--line) } .runs { fill: var(--runs) } .waits { fill: var(--waits) }
.lost { stroke: var(--lost); stroke-width: 2.5 } .phase { fill: transparent }
.failed { fill: var(--lost) } .hung { fill: var(--hung) } .failed, .hung { stroke: var(--paper); stroke-width: 1 }
.preempted { fill: var(--paper); stroke: var(--ink); stroke-width: 2 }
.middle { text-anchor: middle }
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Phase:
    """A time in which the same nodes ran a round, or waited for one. Times are seconds since 1970."""

    begin: float
    end: float
    round: int | None
    """None while they waited."""
    hosts: Counter[str]
    """How many nodes each host had."""
    lost: Counter[str]
    """Those that were lost at the end."""
    trouble: tuple[str, str] = ("", "")
    """The host whose workers ended the round, and ``failed`` or ``hung``."""
    preempted: Counter[str] = field(default_factory=Counter)
    """Those that gave notice."""


def phases(events: Iterable[Event], now: float | None = None) -> list[Phase]:
    """Find the phases of a run.

    Args:
        events: The history, oldest first.
        now: When the last phase ends, unless the run was closed; None if it ends with the history.
    """
    from rdzv_core.runs import JobStopped  # `rdzv --help` imports this module

    found: list[Phase] = []
    preempted = Counter[str]()
    hosts, lost, leaders = Counter[str](), Counter[str](), dict[str, str]()
    begin: float | None = None
    number: int | None = None
    at = -math.inf
    trouble: NodeFailed | RoundStalled | None = None

    def end_phase(dead: Iterable[str] = (), ago: float = 0.0) -> None:
        nonlocal begin
        if begin is not None:
            end = max(begin, at - ago)
            phase = Phase(begin=begin, end=end, round=number, hosts=hosts.copy(), lost=Counter(dead))
            found.append(replace(phase, preempted=preempted.copy()))
            preempted.clear()
            begin = end

    def mark_trouble() -> None:
        """The leader reports it only when the next round forms, or when the run ends."""
        nonlocal trouble
        event, trouble = trouble, None
        last = max((index for index, phase in enumerate(found) if event and phase.round == event.round), default=None)
        if event is not None and last is not None:
            kind = "failed" if isinstance(event, NodeFailed) else "hung"
            found[last] = replace(found[last], trouble=(event.host or NO_HOST, kind))

    def leaving(names: Iterable[str]) -> Counter[str]:
        gone = Counter(leaders.get(name, name) for name in names)
        unknown = gone - hosts - lost  # they joined before the oldest entry
        for known in (hosts, *(phase.hosts for phase in found)):
            known.update(unknown)
        return gone

    for event in events:
        at = max(at, read_time(event.at) or 0.0)  # the clocks of two leaders may differ
        match event:
            case RoundDecided():
                gone = leaving(event.left)
                idle = event.idle + (trouble.seconds if isinstance(trouble, RoundStalled) else 0.0)
                if number is not None and idle > 0:
                    end_phase(ago=idle)
                    number = None
                end_phase()
                mark_trouble()
                stayed = Counter[str]() if len(event.joined) == event.world else hosts + lost - gone
                hosts, lost, number = stayed + Counter(event.joined), Counter(), None
                leaders[event.node_id] = event.addr or event.node_id
            case RoundCompleted():
                if begin is None:
                    waited = min(max(event.waited, 0.0), DAY)  # the store may hold any number
                    begin = max(at - waited, found[-1].end if found else -math.inf)
                end_phase()
                number = event.round
            case MembersLost():
                gone = leaving(event.hosts)
                end_phase(gone.elements())
                hosts, lost, number = hosts - gone, gone, None
            case NodeFailed() | RoundStalled():
                trouble = event
                leaving([event.host] if event.host else [])
            case NoticeGiven():
                preempted.update(leaving(event.hosts))
            case JobStopped():
                if event.waited > 0:
                    end_phase(ago=event.waited)
                    number = None
                end_phase()
                hosts, lost, begin = Counter(), lost + hosts, None
            case NodesWaiting():
                end_phase()
                number = None
            case RunClosed():
                end_phase()
                mark_trouble()
                hosts, begin = Counter(), None
    at = max(at, now or at)
    end_phase()
    mark_trouble()
    return found


def draw(run: str, events: Sequence[Event], now: float | None = None, account: Account | None = None) -> str:
    """Draw the history of a run as SVG. ``events`` and ``now`` are those of :func:`phases`."""
    found = phases(events, now)
    begin, end = (found[0].begin, found[-1].end) if found else (0.0, 0.0)
    rows = _alike(found)
    heights = [12 + 4 * int(math.log2(len(names))) for names in rows.values()]
    bottom = TOP + sum(heights) + GAP * len(heights)

    def x(at: float) -> float:
        return LEFT + (at - begin) * (RIGHT - LEFT) / max(end - begin, 1.0)

    svg = Element("svg", xmlns="http://www.w3.org/2000/svg", viewBox=f"0 0 {WIDTH} {bottom + 28}")
    _add(svg, "style", text=STYLE)
    _add(svg, "rect", "paper", width=WIDTH, height=bottom + 28)
    _add(svg, "text", "title", _short(run, 70), x=16, y=28)
    _add(svg, "text", "", account.sentence if account else "" if found else "No round has completed.", x=16, y=50)
    if found:
        since = f"{_clock(begin, '%Y-%m-%d %H:%M:%S')} to {_clock(end, '%Y-%m-%d %H:%M:%S')} UTC."
        is_cut = account is not None and account.dropped != 0
        _add(svg, "text", "soft", since + (" The backend has dropped older entries." if is_cut else ""), x=16, y=70)
    _add_legend(svg)
    _add_axis(svg, begin, end, x, bottom)
    y = TOP
    for (presence, names), height in zip(rows.items(), heights, strict=True):
        _add_row(svg, names, [*zip(found, presence, strict=True)], x, y, height)
        y += height + GAP
    _add_rounds(svg, found, x, bottom)
    _name_gaps(svg, found, x, bottom)
    return tostring(svg, encoding="unicode")


def _alike(found: Sequence[Phase]) -> dict[tuple[_Fate, ...], list[str]]:
    """The hosts by what happened to them in each phase."""
    rows = defaultdict(list)
    for name in dict.fromkeys(name for phase in found for name in phase.hosts):
        for node in range(max(phase.hosts[name] for phase in found)):
            rows[tuple(_fate(phase, name, node) for phase in found)].append(name)
    if any(phase.trouble[0] == NO_HOST for phase in found):
        rows[tuple(_fate(phase, NO_HOST, 0) for phase in found)].append(NO_HOST)
    return rows


def _fate(phase: Phase, host: str, node: int) -> _Fate:
    """The nodes of one host have no names, so its last ones are the lost ones, and its first is the one in trouble."""
    here, (troubled, trouble) = phase.hosts[host], phase.trouble
    if here - phase.lost[host] <= node < here:
        return True, "lost"
    if here - phase.lost[host] - phase.preempted[host] <= node < here:
        return True, "preempted"
    return node < here, trouble if (troubled, node) == (host, 0) else ""


def _add_legend(svg: Element) -> None:
    _add(svg, "rect", "runs", x=550, y=60, width=12, height=12, rx=2)
    _add(svg, "text", "soft", "runs", x=567, y=70)
    _add(svg, "rect", "waits", x=610, y=64, width=12, height=4, rx=2)
    _add(svg, "text", "soft", "waits", x=627, y=70)
    for index, (fault, shape) in enumerate(MARKS.items()):
        _add(svg, "path", fault, d=f"M{680 + 62 * index} 66{shape}")
        _add(svg, "text", "soft", fault, x=691 + 62 * index, y=70)


def _add_axis(svg: Element, begin: float, end: float, x: _Scale, bottom: int) -> None:
    step = next((step for step in STEPS if end - begin <= 8 * step), (end - begin) / 4)
    form = "%H:%M:%S" if step < MINUTE else "%H:%M" if step < DAY else "%Y-%m-%d"
    for mark in range(math.ceil(begin / step), math.floor(end / step) + 1):
        at = x(mark * step)
        _add(svg, "path", "line", d=f"M{at:.1f} {TOP - 8}V{bottom}")
        _add(svg, "text", "soft middle", _clock(mark * step, form), x=min(at, LAST_LABEL), y=bottom + 16)


def _add_row(
    svg: Element,
    names: Sequence[str],
    presence: Sequence[tuple[Phase, _Fate]],
    x: _Scale,
    y: int,
    height: int,
) -> None:
    label = _short(names[0], 26) if len(names) == 1 else f"{_short(names[0], 16)} and {len(names) - 1} more"
    _add(_add(svg, "text", "", label, x=16, y=y + height // 2 + 5), "title", text=", ".join(names))
    for phase, (is_there, _) in presence:
        if is_there:
            look, inset = ("runs", 0) if phase.round is not None else ("waits", height // 3)
            width = max(x(phase.end) - x(phase.begin) - 1, 1.5)
            _add(svg, "rect", look, x=x(phase.begin), y=y + inset, width=width, height=height - 2 * inset, rx=2)
    for phase, (_, fault) in presence:  # above the bars
        if fault:
            _add(svg, "path", fault, d=f"M{x(phase.end):.1f} {y + height // 2}{MARKS[fault]}")


def _add_rounds(svg: Element, found: Sequence[Phase], x: _Scale, bottom: int) -> None:
    """Name each round that has room for it, and give each phase a tooltip."""
    free = 0.0
    for phase in found:
        begin, nodes = x(phase.begin), sum(phase.hosts.values())
        what = "Waiting" if phase.round is None else f"Round {phase.round}"
        if phase.round is not None and free <= begin < RIGHT - 40:
            _add(svg, "text", "soft", what, x=begin, y=TOP - 14)
            free = begin + 8 * len(what)
        over = _add(svg, "rect", "phase", x=begin, y=TOP, width=x(phase.end) - begin, height=bottom - TOP)
        _add(over, "title", text=f"{what}: {nodes} nodes, {_clock(phase.begin)} to {_clock(phase.end)}")


def _name_gaps(svg: Element, found: Sequence[Phase], x: _Scale, bottom: int) -> None:
    for before, after in pairwise(found):
        if x(after.begin) - x(before.end) > 70:
            _add(svg, "text", "soft middle", "no nodes", x=x((before.end + after.begin) / 2), y=(TOP + bottom) / 2)


def _add(parent: Element, tag: str, look: str = "", text: str = "", **place: float | str) -> Element:
    """Add an element. What the store holds is only ever the text of one."""
    values = {name: value if isinstance(value, str) else f"{value:.1f}" for name, value in place.items()}
    added = SubElement(parent, tag, {"class": look, **values} if look else values)
    added.text = text if tag == "style" else visible(text)
    return added


def _clock(at: float, form: str = "%H:%M:%S") -> str:
    return time.strftime(form, time.gmtime(at))


def _short(text: str, most: int) -> str:
    return text if len(text) <= most else f"{text[: most - 1]}…"
