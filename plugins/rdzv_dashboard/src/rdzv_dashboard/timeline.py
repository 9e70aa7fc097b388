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
from rdzv_dashboard.layout import MARGIN, SUMMARY_Y, TITLE_Y, Layout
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

MINUTE = 60
HOUR = 3600
STEPS = (1, 5, 15, 30, MINUTE, 5 * MINUTE, 15 * MINUTE, 30 * MINUTE, HOUR, 3 * HOUR, 6 * HOUR, DAY, 7 * DAY)
"""Seconds between two times on the axis."""

MARK_RADIUS = 7
"""The room from the middle of a mark to the edge of the picture. All sizes are in pixels."""
TIME_RADIUS = 28
"""The same for a time on the axis."""
ROUND_NAME_WIDTH = 40
"""The name of a round must begin so far before the end of the bars, or the picture would cut it off."""
CHARACTER_WIDTH = 8
"""The room for each character in the name of a round."""
GAP = 8
"""Between two rows."""
AXIS_HEIGHT = 28
"""The room below the rows, for the times of the axis."""

LONGEST_TITLE = 70
"""So many characters of the run id are shown."""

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
    return _draw(Layout(), run, phases(events, now, round_end), account)


def draw_for_page(
    layout: Layout, events: Sequence[Event], now: float | None, account: Account | None, round_end: RoundEnd | None
) -> str:
    """Like :func:`draw`, but with the layout of a page, which shows the run id itself."""
    return _draw(layout, "", phases(events, now, round_end), account)


def _draw(layout: Layout, run: str, all_phases: Sequence[Phase], account: Account | None) -> str:
    begin = all_phases[0].begin if all_phases else 0.0
    end = all_phases[-1].end if all_phases else 0.0

    def x(at: float) -> float:
        """Return the horizontal place of a time."""
        duration = max(end - begin, 1.0)  # never zero, even if all events have the same time
        return layout.left + (at - begin) * (layout.right - layout.left) / duration

    rows = _group_hosts(all_phases)
    heights = [_row_height(len(hosts)) for hosts in rows.values()]
    bottom = layout.top + sum(heights) + (layout.name_height + GAP) * len(heights)
    picture_height = bottom + AXIS_HEIGHT

    svg = Element("svg", xmlns="http://www.w3.org/2000/svg", viewBox=f"0 0 {layout.width} {picture_height}")
    _add(svg, "style", text=STYLE)
    _add(svg, "rect", css_class="paper", width=layout.width, height=picture_height)
    if layout.has_heading:
        _add_heading(svg, run, account)
    _add_period(svg, layout, all_phases, account)
    _add_legend(svg, layout)
    _add_axis(svg, layout, begin, end, x, bottom)

    y = layout.top
    for (fates, hosts), height in zip(rows.items(), heights, strict=True):
        phases_and_fates = list(zip(all_phases, fates, strict=True))
        y += layout.name_height
        _add_row(svg, layout, hosts, phases_and_fates, x, y, height)
        y += height + GAP

    _add_rounds(svg, layout, all_phases, x, bottom)
    _name_gaps(svg, layout, all_phases, x, bottom)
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


def _add_heading(svg: Element, run: str, account: Account | None) -> None:
    _add(svg, "text", css_class="title", text=_shorten(run, most=LONGEST_TITLE), x=MARGIN, y=TITLE_Y)
    if account:
        _add(svg, "text", text=account.sentence, x=MARGIN, y=SUMMARY_Y)


def _add_period(svg: Element, layout: Layout, all_phases: Sequence[Phase], account: Account | None) -> None:
    """Say which period the picture shows, and whether the job began earlier."""
    if not all_phases:
        _add(svg, "text", text="No round has completed.", x=MARGIN, y=layout.period_y)
        return

    form = "%Y-%m-%d %H:%M:%S"
    begin = _clock(all_phases[0].begin, form)
    end = _clock(all_phases[-1].end, form)
    _add(svg, "text", css_class="soft", text=f"{begin} to {end} UTC.", x=MARGIN, y=layout.period_y)

    # `dropped` counts the entries that the history has lost. None means that it has lost an unknown number.
    if account is not None and account.dropped != 0:
        _add(svg, "text", css_class="soft", text="Older entries were dropped.", x=MARGIN, y=layout.remark_y)


def _add_legend(svg: Element, layout: Layout) -> None:
    for name, (x, baseline) in layout.legend.items():
        middle = baseline - 4
        if name in MARKS:
            _add(svg, "path", css_class=name, d=f"M{x + 6} {middle}{MARKS[name]}")
        else:  # a bar
            height = 12 if name == "runs" else 4
            _add(svg, "rect", css_class=name, x=x, y=middle - height / 2, width=12, height=height, rx=2)
        _add(svg, "text", "soft", name, x=x + 17, y=baseline)


def _add_axis(svg: Element, layout: Layout, begin: float, end: float, x: _Scale, bottom: int) -> None:
    step = _axis_step(end - begin, layout.most_times)
    form = _time_format(step)
    for tick in range(math.ceil(begin / step), math.floor(end / step) + 1):
        at = tick * step
        _add(svg, "path", "line", d=f"M{x(at):.1f} {layout.top - 8}V{bottom}")
        place = min(max(x(at), TIME_RADIUS), layout.width - TIME_RADIUS)
        _add(svg, "text", "soft middle", _clock(at, form), x=place, y=bottom + 16)


def _axis_step(duration: float, most_times: int) -> float:
    """Return the seconds between two times on the axis: a round number, unless the run is too long for those."""
    for step in STEPS:
        if duration <= most_times * step:
            return step
    return 2 * duration / most_times


def _time_format(step: float) -> str:
    if step < MINUTE:
        return "%H:%M:%S"
    if step < DAY:
        return "%H:%M"
    return "%Y-%m-%d"


def _add_row(
    svg: Element,
    layout: Layout,
    hosts: Sequence[str],
    fates: Sequence[tuple[Phase, _Fate]],
    x: _Scale,
    y: int,
    height: int,
) -> None:
    """Add a row: the names of its hosts, a bar for each phase in which they were members, and a mark for each fault."""
    middle = y + height // 2
    baseline = y - 6 if layout.is_narrow else middle + 5  # above the bars, or centred beside them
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
            place = min(x(phase.end) + offset, layout.width - MARK_RADIUS)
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


def _add_rounds(svg: Element, layout: Layout, all_phases: Sequence[Phase], x: _Scale, bottom: int) -> None:
    """Name each round that has room for it, and give each phase a tooltip."""
    top = layout.top
    end_of_last_name = 0.0
    for phase in all_phases:
        left = x(phase.begin)
        is_round = phase.round is not None
        name = f"Round {phase.round}" if is_round else "Waiting"
        has_room = end_of_last_name <= left < layout.right - ROUND_NAME_WIDTH
        if is_round and has_room:
            _add(svg, "text", css_class="soft", text=name, x=left, y=top - 14)
            end_of_last_name = left + CHARACTER_WIDTH * len(name)

        # A transparent rectangle over all rows carries the tooltip.
        nodes = sum(phase.hosts.values())
        area = _add(svg, "rect", css_class="phase", x=left, y=top, width=x(phase.end) - left, height=bottom - top)
        _add(area, "title", text=f"{name}: {nodes} nodes, {_clock(phase.begin)} to {_clock(phase.end)}")


def _name_gaps(svg: Element, layout: Layout, all_phases: Sequence[Phase], x: _Scale, bottom: int) -> None:
    y = (layout.top + bottom) / 2
    for before, after in pairwise(all_phases):
        if x(after.begin) - x(before.end) > 70:  # the words fit into the gap
            _add(svg, "text", "soft middle", "no nodes", x=x((before.end + after.begin) / 2), y=y)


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
