"""Draws seconds as bars or lines, in SVG."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from html import escape

COLOURS = ("#0072b2", "#e69f00", "#009e73", "#cc79a7")

# In pixels.
WIDTH = 780
MARGIN = 16
LEFT = 230  # where a bar begins
LONGEST = 540  # the x axis of lines
LINE = 34  # from one row to the next


def stacked_bars(
    title: str, bars: Mapping[str, Mapping[str, float]], parts: Sequence[str], missing: str, note: str
) -> str:
    """Draw a bar for each name, made of its seconds for ``parts``. One without them gets the text ``missing``."""
    totals = {name: sum(bar.get(part, 0) for part in parts) for name, bar in bars.items()}
    scale = (WIDTH - LEFT - 80) / (max(totals.values()) or 1)
    height = LINE * (len(bars) + 3) + MARGIN
    shapes = [_box(0, 0, WIDTH, height, "white"), _text(MARGIN, 28, title, "bold")]

    for line, (name, bar) in enumerate(bars.items(), 1):
        x, y = float(LEFT), 28 + LINE * line
        for part, colour in zip(parts, COLOURS, strict=False):
            width = scale * bar.get(part, 0)
            shapes.append(_box(x, y - 16, width, 22, colour))
            x += width
        shapes += [
            _text(MARGIN, y, name),
            _text(x + 6, y, f"{totals[name]:.1f} s" if totals[name] else missing, "bold"),
        ]

    # The legend.
    for column, (part, colour) in enumerate(zip(parts, COLOURS, strict=False)):
        x, y = MARGIN + column * WIDTH / len(parts), height - MARGIN - LINE
        shapes += [_box(x, y - 11, 12, 12, colour), _text(x + 17, y, part)]
    shapes.append(_text(MARGIN, height - MARGIN, note))
    return _picture(height, shapes)


def grouped_bars(title: str, groups: Mapping[str, Mapping[str, str]]) -> str:
    """Draw a named bar for the seconds of each member of each group. A value that is not a number gets no bar."""

    def seconds_in(value: str) -> float:
        return float(value) if value[0].isdigit() else 0.0

    scale = (WIDTH - LEFT - 130) / max(seconds_in(value) for bars in groups.values() for value in bars.values())
    shapes = [_text(MARGIN, 28, title, "bold")]

    y = 28 + LINE
    for group, bars in groups.items():
        shapes.append(_text(MARGIN, y, group))
        for (name, value), colour in zip(bars.items(), COLOURS, strict=False):
            width = scale * seconds_in(value)
            shapes += [_box(LEFT, y - 13, width, 16, colour), _text(LEFT + width + 6, y, f"{name}: {value}")]
            y += 20
        y += MARGIN

    height = y - MARGIN
    return _picture(height, [_box(0, 0, WIDTH, height, "white"), *shapes])


def lines(title: str, series: Mapping[str, Mapping[float, float | None]], x_name: str) -> str:
    """Draw a line for each name, through its seconds at each x. A value of None is a cross at the top."""
    left = 60
    top = 50
    bottom = 330
    height = 390

    xs = sorted({x for points in series.values() for x in points})
    highest = max(y or 1 for points in series.values() for y in points.values())
    step = 10 * math.ceil(highest / 50)  # five steps, each a multiple of 10 s

    def at(x: float, seconds: float) -> tuple[float, float]:
        return left + LONGEST * x / (xs[-1] or 1), round(bottom - (bottom - top) * seconds / (5 * step), 1)

    shapes = [_box(0, 0, WIDTH, height, "white"), _text(MARGIN, 28, title, "bold")]

    # The axes.
    for seconds in range(0, 6 * step, step):
        y = at(0, seconds)[1]
        shapes += [_box(left, y, LONGEST, 1, "#dddddd"), _text(MARGIN, y + 5, str(seconds))]
    shapes += [_text(at(x, 0)[0] - 6, bottom + 22, f"{x:g}") for x in xs]
    shapes.append(_text(left + LONGEST / 2 - 70, height - MARGIN, x_name))

    for row, ((name, points), colour) in enumerate(zip(series.items(), COLOURS, strict=False)):
        path = " ".join("{:.1f},{}".format(*at(x, y)) for x, y in sorted(points.items()) if y is not None)
        shapes.append(f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="3"/>')
        for x in (x for x, y in points.items() if y is None):
            shapes.append(f'<g fill="{colour}">{_text(at(x, 0)[0] - 4, top, "x", "bold")}</g>')

        # Its entry in the legend.
        x, y = left + LONGEST + 30, top + LINE * (row + 1)
        shapes += [_box(x, y - 11, 12, 12, colour), _text(x + 17, y, name)]
    return _picture(height, shapes)


def _picture(height: int, shapes: Sequence[str]) -> str:
    frame = f'width="{WIDTH}" viewBox="0 0 {WIDTH} {height}" font-family="sans-serif" font-size="14"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {frame}>', *shapes, "</svg>\n"])


def _box(x: float, y: float, width: float, height: float, colour: str) -> str:
    return f'<rect x="{x:.1f}" y="{y}" width="{width:.1f}" height="{height}" fill="{colour}"/>'


def _text(x: float, y: float, text: str, weight: str = "normal") -> str:
    return f'<text x="{x:.1f}" y="{y}" font-weight="{weight}">{escape(text)}</text>'
