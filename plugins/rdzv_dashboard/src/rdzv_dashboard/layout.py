"""Where the parts of a timeline stand, for a picture of a given width. All sizes and places are in pixels."""

from __future__ import annotations

from dataclasses import dataclass

WIDEST = 960
NARROWEST = 280

LEAST_WIDTH_FOR_COLUMNS = 800
"""A narrower picture has the name of each row above its bars."""

MARGIN = 16
"""Where the texts begin. The bars end so far from the right edge."""

NAMES_WIDTH = 184
"""The room for the name of a row to the left of its bars."""

LINE_HEIGHT = 20

TITLE_Y = 28
SUMMARY_Y = 50
"""The baselines of the two lines of the heading."""

LEGEND_WIDTHS = {"runs": 55, "waits": 59, "lost": 54, "failed": 62, "hung": 62, "preempted": 90, "swapped": 70}
"""The room for each symbol of the legend, and for its word."""

PERIOD_WIDTH = 320
"""The room for the period. The legend stands beside it if there is room, and otherwise below it."""

TIME_WIDTH = 75
"""The room for each time on the axis."""

MOST_TIMES = 8


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """The places in one picture."""

    width: int = WIDEST
    has_heading: bool = True
    """Whether it begins with the run id and the summary."""

    @classmethod
    def for_page(cls, width: str) -> Layout:
        """Return the layout for the ``width`` that a page has asked for, or the widest if that is no number.

        It has no heading, because the page shows the summary too, and updates it more often than the picture.
        """
        try:
            pixels = int(width)
        except ValueError:
            pixels = WIDEST
        return cls(width=min(max(pixels, NARROWEST), WIDEST), has_heading=False)

    @property
    def is_narrow(self) -> bool:
        """Whether it has no room for a column of names."""
        return self.width < LEAST_WIDTH_FOR_COLUMNS

    @property
    def left(self) -> int:
        """Where the bars begin."""
        return MARGIN if self.is_narrow else MARGIN + NAMES_WIDTH

    @property
    def right(self) -> int:
        """Where the bars end."""
        return self.width - MARGIN

    @property
    def name_height(self) -> int:
        """The room above the bars of each row, for its name."""
        return LINE_HEIGHT if self.is_narrow else 0

    @property
    def most_times(self) -> int:
        """How many times fit on the axis."""
        return min((self.right - self.left) // TIME_WIDTH, MOST_TIMES)

    @property
    def period_y(self) -> int:
        """The baseline of the line that says which period the picture shows."""
        return SUMMARY_Y + LINE_HEIGHT if self.has_heading else LINE_HEIGHT

    @property
    def remark_y(self) -> int:
        """The baseline of a remark on that period."""
        return self.period_y + 14

    @property
    def legend(self) -> dict[str, tuple[int, int]]:
        """The left edge and the baseline of each item of the legend."""
        x = self.width - sum(LEGEND_WIDTHS.values()) - 12
        y = self.period_y
        if x < MARGIN + PERIOD_WIDTH:
            x = MARGIN
            y = self.remark_y + LINE_HEIGHT

        places = {}
        for name, width in LEGEND_WIDTHS.items():
            if x + width > self.width:
                x = MARGIN
                y += LINE_HEIGHT
            places[name] = x, y
            x += width
        return places

    @property
    def top(self) -> int:
        """Where the first row begins. The names of the rounds stand between the legend and that row."""
        return max(y for _, y in self.legend.values()) + 46
