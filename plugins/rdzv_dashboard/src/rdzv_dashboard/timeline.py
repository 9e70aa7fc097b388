"""Draws the history of a run as SVG: its hosts over time, its rounds, its faults and its waits."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING
from xml.etree.ElementTree import Element, SubElement, tostring

from rdzv_core.errors import visible
from rdzv_core.events import (
    Event,
)
from rdzv_dashboard.phases import DAY, NO_HOST, Phase, RoundEnd, phases

if TYPE_CHECKING:
    from rdzv_core.runs import Account

type _Scale = Callable[[float], float]
"""From a time to its place in the picture."""

type _Fate = tuple[bool, str]
"""What happened to a node in a phase: whether it was a member, and its mark (a key of ``MARKS``, or empty)."""

MARKS = {
    "lost": "m-5 -5l10 10m0 -10l-10 10",
    "failed": "m0 -7l7 13h-14z",
    "hung": "m0 -8l8 8l-8 8l-8 -8z",
    "preempted": "m-6 0a6 6 0 1 0 12 0a6 6 0 1 0 -12 0",
    "swapped": "m-6 -3h12l-4 -4m4 10h-12l4 4",
}
"""The shape of each mark, from its middle. Colour alone does not tell them apart."""

SWAP_OFFSET = 14
"""A swap directly follows a failure, so its mark stands so many pixels to the right."""

LEGEND_X = {"lost": 616, "failed": 670, "hung": 732, "preempted": 794, "swapped": 884}

MINUTE = 60
HOUR = 3600
STEPS = (1, 5, 15, MINUTE, 5 * MINUTE, 15 * MINUTE, HOUR, 3 * HOUR, 6 * HOUR, DAY, 7 * DAY)
"""Seconds between two of the at most eight times on the axis."""

WIDTH = 960
"""Of the picture. All sizes and places are in pixels."""
LEFT = 200
RIGHT = 944
"""Where the bars begin and end."""
TOP = 116
"""Where the first host is."""
LAST_LABEL = 932
"""The rightmost place for the middle of a time on the axis, so that the picture does not cut it off."""
LAST_MARK = WIDTH - 7
"""The rightmost place for the middle of a mark."""
LAST_ROUND_NAME = RIGHT - 40
"""The name of a round must begin to the left of this place, or the picture would cut it off."""
ROUND_NAMES_Y = TOP - 14
"""The names of the rounds stand above the first row."""
CHARACTER_WIDTH = 8
"""The room for each character in the name of a round."""
GAP = 8
"""Between two rows."""
AXIS_HEIGHT = 28
"""The room below the rows, for the times of the axis."""

TITLE_Y = 28
SUMMARY_Y = 50
PERIOD_Y = 70
"""The baselines of the three lines of the heading."""

LONGEST_TITLE = 70
"""So many characters of the run id are shown."""

MARGIN = 16
"""Where the heading and the names of the hosts begin."""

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
.swapped { fill: none; stroke: var(--ink); stroke-width: 1.5 }
.middle { text-anchor: middle } .title { white-space: pre }
"""


def draw(
    run: str,
    events: Sequence[Event],
    now: float | None = None,
    account: Account | None = None,
    round_end: RoundEnd | None = None,
) -> str:
    """Draw the history of a run as SVG. The picture ends at ``now``, or without it at the last event.

    ``round_end`` says how the last round has ended, if the job waits for the next one.
    """
    all_phases = phases(events, now, round_end)
    begin = all_phases[0].begin if all_phases else 0.0
    end = all_phases[-1].end if all_phases else 0.0

    def x(at: float) -> float:
        """Return the horizontal place of a time."""
        duration = max(end - begin, 1.0)  # never zero, even if all events have the same time
        return LEFT + (at - begin) * (RIGHT - LEFT) / duration

    rows = _group_hosts(all_phases)
    heights = [_row_height(len(hosts)) for hosts in rows.values()]
    bottom = TOP + sum(heights) + GAP * len(heights)
    picture_height = bottom + AXIS_HEIGHT

    svg = Element("svg", xmlns="http://www.w3.org/2000/svg", viewBox=f"0 0 {WIDTH} {picture_height}")
    _add(svg, "style", text=STYLE)
    _add(svg, "rect", css_class="paper", width=WIDTH, height=picture_height)
    _add_heading(svg, run, all_phases, account)
    _add_legend(svg)
    _add_axis(svg, begin, end, x, bottom)

    y = TOP
    for (fates, hosts), height in zip(rows.items(), heights, strict=True):
        phases_and_fates = list(zip(all_phases, fates, strict=True))
        _add_row(svg, hosts, phases_and_fates, x, y, height)
        y += height + GAP

    _add_rounds(svg, all_phases, x, bottom)
    _name_gaps(svg, all_phases, x, bottom)
    return tostring(svg, encoding="unicode")


def _row_height(nodes: int) -> int:
    """A row has 12 pixels, and 4 more each time that the number of its nodes doubles."""
    return 12 + 4 * int(math.log2(nodes))


def _group_hosts(all_phases: Sequence[Phase]) -> dict[tuple[_Fate, ...], list[str]]:
    """Return the rows of the picture. Nodes share a row if they had the same fate in each phase.

    The key of a row is those fates, and its value is the host of each of its nodes.
    """
    rows = defaultdict(list)
    hosts = dict.fromkeys(host for phase in all_phases for host in phase.hosts)  # in order of appearance
    for host in hosts:
        most_nodes = max(phase.hosts[host] for phase in all_phases)
        for node in range(most_nodes):
            fates = tuple(_fate(phase, host, node) for phase in all_phases)
            rows[fates].append(host)

    # Failures and hangs without a single host get a row of their own.
    troubles = [phase.trouble for phase in all_phases]
    if any(host == NO_HOST for host, _ in troubles):
        fates = tuple(_fate(phase, NO_HOST, node=0) for phase in all_phases)
        rows[fates].append(NO_HOST)
    return rows


def _fate(phase: Phase, host: str, node: int) -> _Fate:
    """Return what happened in a phase to the node of this host that has the number ``node``.

    A phase only counts the nodes of a host. So the faults are dealt out by number: the highest numbers are the lost
    nodes, the next lower ones are the preempted nodes, and node 0 gets a failure or a hang. A node that was swapped
    out is no member any more, so it has the first number beyond the count.
    """
    count = phase.hosts[host]
    first_lost = count - phase.lost[host]
    first_preempted = first_lost - phase.preempted[host]
    if first_lost <= node < count:
        return True, "lost"
    if first_preempted <= node < count:
        return True, "preempted"
    if host == phase.swapped_out and node == count:
        return False, "swapped"

    was_there = node < count
    troubled_host, failed_or_hung = phase.trouble
    if host == troubled_host and node == 0:
        return was_there, failed_or_hung
    return was_there, ""


def _add_heading(svg: Element, run: str, all_phases: Sequence[Phase], account: Account | None) -> None:
    """Add up to three lines: the run id, the summary of the job, and the period that the picture shows."""
    _add(svg, "text", css_class="title", text=_shorten(run, most=LONGEST_TITLE), x=MARGIN, y=TITLE_Y)

    summary = "" if all_phases else "No round has completed."
    if account:
        summary = account.sentence
    _add(svg, "text", text=summary, x=MARGIN, y=SUMMARY_Y)

    if all_phases:
        form = "%Y-%m-%d %H:%M:%S"
        period = f"{_clock(all_phases[0].begin, form)} to {_clock(all_phases[-1].end, form)} UTC."
        # `dropped` counts the entries that the history has lost. None means that it has lost an unknown number.
        has_lost_entries = account is not None and account.dropped != 0
        if has_lost_entries:
            period += " Older entries were dropped."
        _add(svg, "text", css_class="soft", text=period, x=MARGIN, y=PERIOD_Y)


def _add_legend(svg: Element) -> None:
    _add(svg, "rect", "runs", x=496, y=60, width=12, height=12, rx=2)
    _add(svg, "text", "soft", "runs", x=513, y=70)
    _add(svg, "rect", "waits", x=551, y=64, width=12, height=4, rx=2)
    _add(svg, "text", "soft", "waits", x=568, y=70)
    for fault, shape in MARKS.items():
        _add(svg, "path", css_class=fault, d=f"M{LEGEND_X[fault]} 66{shape}")
        _add(svg, "text", "soft", fault, x=LEGEND_X[fault] + 11, y=70)


def _add_axis(svg: Element, begin: float, end: float, x: _Scale, bottom: int) -> None:
    step = _axis_step(end - begin)
    form = _time_format(step)
    for tick in range(math.ceil(begin / step), math.floor(end / step) + 1):
        at = tick * step
        _add(svg, "path", "line", d=f"M{x(at):.1f} {TOP - 8}V{bottom}")
        _add(svg, "text", "soft middle", _clock(at, form), x=min(x(at), LAST_LABEL), y=bottom + 16)


def _axis_step(duration: float) -> float:
    """Return the seconds between two times on the axis: a round number, unless the run is too long for those."""
    for step in STEPS:
        if duration <= 8 * step:
            return step
    return duration / 4


def _time_format(step: float) -> str:
    if step < MINUTE:
        return "%H:%M:%S"
    if step < DAY:
        return "%H:%M"
    return "%Y-%m-%d"


def _add_row(
    svg: Element,
    hosts: Sequence[str],
    fates: Sequence[tuple[Phase, _Fate]],
    x: _Scale,
    y: int,
    height: int,
) -> None:
    """Add a row: the names of its hosts, a bar for each phase in which they were members, and a mark for each fault."""
    middle = y + height // 2
    baseline = middle + 5  # centres the text on the row
    label = _add(svg, "text", text=_row_name(hosts), x=MARGIN, y=baseline)
    _add(label, "title", text=", ".join(hosts))  # a tooltip

    for phase, (was_there, _) in fates:
        if was_there:
            _add_bar(svg, phase, x, y, height)

    # The marks come last, so that no bar covers them.
    for phase, (_, fault) in fates:
        if fault:
            # The path moves ("M") to the end of the phase, and draws the shape there.
            offset = SWAP_OFFSET if fault == "swapped" else 0
            place = min(x(phase.end) + offset, LAST_MARK)
            _add(svg, "path", css_class=fault, d=f"M{place:.1f} {middle}{MARKS[fault]}")


def _row_name(hosts: Sequence[str]) -> str:
    """Return a name that is short enough for the space to the left of the bars."""
    if len(hosts) == 1:
        return _shorten(hosts[0], most=26)
    return f"{_shorten(hosts[0], most=16)} and {len(hosts) - 1} more"


def _add_bar(svg: Element, phase: Phase, x: _Scale, y: int, height: int) -> None:
    is_wait = phase.round is None
    css_class = "waits" if is_wait else "runs"
    inset = height // 3 if is_wait else 0  # a wait is thinner
    width = max(x(phase.end) - x(phase.begin) - 1, 1.5)  # a pixel separates the bars, and the shortest stays visible
    _add(svg, "rect", css_class, x=x(phase.begin), y=y + inset, width=width, height=height - 2 * inset, rx=2)


def _add_rounds(svg: Element, all_phases: Sequence[Phase], x: _Scale, bottom: int) -> None:
    """Name each round that has room for it, and give each phase a tooltip."""
    end_of_last_name = 0.0
    for phase in all_phases:
        left = x(phase.begin)
        is_round = phase.round is not None
        name = f"Round {phase.round}" if is_round else "Waiting"
        has_room = end_of_last_name <= left < LAST_ROUND_NAME
        if is_round and has_room:
            _add(svg, "text", css_class="soft", text=name, x=left, y=ROUND_NAMES_Y)
            end_of_last_name = left + CHARACTER_WIDTH * len(name)

        # A transparent rectangle over all rows carries the tooltip.
        nodes = sum(phase.hosts.values())
        area = _add(svg, "rect", css_class="phase", x=left, y=TOP, width=x(phase.end) - left, height=bottom - TOP)
        _add(area, "title", text=f"{name}: {nodes} nodes, {_clock(phase.begin)} to {_clock(phase.end)}")


def _name_gaps(svg: Element, all_phases: Sequence[Phase], x: _Scale, bottom: int) -> None:
    for before, after in pairwise(all_phases):
        if x(after.begin) - x(before.end) > 70:  # the words fit into the gap
            _add(svg, "text", "soft middle", "no nodes", x=x((before.end + after.begin) / 2), y=(TOP + bottom) / 2)


def _add(parent: Element, tag: str, css_class: str = "", text: str = "", **geometry: float | str) -> Element:
    """Add an element. What comes from the store goes only into ``text``, so it cannot become markup."""
    attributes = {"class": css_class} if css_class else {}
    for name, value in geometry.items():
        attributes[name] = value if isinstance(value, str) else f"{value:.1f}"
    added = SubElement(parent, tag, attributes)
    added.text = text if tag == "style" else visible(text)  # XML allows no control characters
    return added


def _clock(at: float, form: str = "%H:%M:%S") -> str:
    return time.strftime(form, time.gmtime(at))


def _shorten(text: str, most: int) -> str:
    return text if len(text) <= most else f"{text[: most - 1]}…"
