"""Lays out ``rdzv list``. A terminal gets what a person needs first. A pipe gets one line for each run."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from itertools import compress
from textwrap import shorten, wrap

from rdzv_command.screen import describe_step, table
from rdzv_core.runs import Attention, ListedRun, Overview, needs_attention, visible
from rdzv_core.text import show_age, some

WIDEST_RUN_ID = 48
"""In a pipe, a longer id moves the rest of its own row, and not that of the others."""

LONGEST_SENTENCE = 160
"""Characters about one run in a pipe."""

WIDEST_ID_ON_TERMINAL = 24
"""Columns are left out to make room for an id of so many characters. An id that does not fit gets its own line."""

REMARK_LINES = 3
NAMED_RUNS = 10

_COLUMNS = ("RUN", "STATE", "NODES", "STEP", "RESTARTS", "TIME LOST", "AGE", "ENDED")

_DISPENSABLE = ("TIME LOST", "RESTARTS", "AGE", "STEP", "NODES", "ENDED")
"""The columns that a narrow terminal leaves out, in this order."""

_GAP = "  "
_RED, _GREEN, _YELLOW = 31, 32, 33
_COLOURS = {"running": _GREEN, "succeeded": _GREEN, "waiting": _YELLOW, "restarting": _YELLOW}
"""Of runs that need no attention."""

Runs = Mapping[str, ListedRun]


# --- a terminal ----------------------------------------------------------------------------------------------


def list_for_terminal(runs: Runs, now: float) -> list[str]:
    """Return the lines for a person: the runs that need attention first, each with its reason."""
    columns = shutil.get_terminal_size().columns
    attentions = {run: needs_attention(overview, now) for run, (overview, _) in runs.items()}
    ordered = sorted(runs, key=lambda run: runs[run].urgency(now), reverse=True)
    rows = {run: _cells(run, runs[run], attentions[run], now) for run in ordered}
    widths = _choose_columns(list(rows.values()), columns)

    lines = _lay_out({name: name for name in widths}, widths, colour=None)
    for run, row in rows.items():
        overview, _ = runs[run]
        attention = attentions[run]
        lines += _lay_out(row, widths, _choose_colour(overview, attention))

        remark = attention.reason if attention else overview.remark
        width = max(columns - len(_GAP), 10)
        parts = wrap(remark, width, max_lines=REMARK_LINES, placeholder=" ...", break_on_hyphens=False)
        lines += [_GAP + part for part in parts]

    troubled = {run: attention for run in ordered if (attention := attentions[run])}
    return lines + _sum_up(troubled, columns)


def _sum_up(troubled: Mapping[str, Attention], columns: int) -> list[str]:
    """Name the troubled runs again, by kind. In a long list, their rows have scrolled away."""
    if not troubled:
        return []

    lines = ["", *wrap("These need attention. `rdzv show RUN` says what to do.", columns)]
    for kind in Attention.KINDS:
        if runs := [visible(run) for run, attention in troubled.items() if attention.kind == kind]:
            text = f"{_GAP}{kind}: {some(runs, NAMED_RUNS)}"
            parts = wrap(text, columns, subsequent_indent=2 * _GAP, break_on_hyphens=False, break_long_words=False)
            lines += [_paint(part, _RED) for part in parts]
    return lines


def _choose_colour(overview: Overview, attention: Attention | None) -> int | None:
    if attention:
        return _RED
    if overview.label == "succeeded" and overview.remark:  # a later job has not begun, or only a spare came late
        return _YELLOW
    return _COLOURS.get(overview.label)


def _cells(run: str, listed: ListedRun, attention: Attention | None, now: float) -> dict[str, str]:
    """Return the texts of a run by their columns."""
    overview, account = listed
    cells = dict.fromkeys(_COLUMNS, "")
    cells["RUN"] = visible(run)
    cells["STATE"] = attention.kind if attention else overview.label
    cells["NODES"] = listed.show_size()
    cells["STEP"] = overview.show_step(now)

    if overview.label == "waiting":  # the summary and the end are those of the job before
        return cells

    if account:
        _length, cells["RESTARTS"], cells["TIME LOST"] = account.row
        cells["AGE"] = show_age(account.began or "", now)
    if since_end := show_age(overview.since, now):
        cells["ENDED"] = f"{since_end} ago"
    return cells


def _choose_columns(rows: list[dict[str, str]], room: int) -> dict[str, int]:
    """Return the width of each column that is used, and fits into so many characters."""
    used = [name for name in rows[0] if name != "RUN" and any(row[name] for row in rows)]
    widths = {name: max(len(name), *(len(row[name]) for row in rows)) for name in used}
    lengths_of_ids = [len("RUN"), *(len(row["RUN"]) for row in rows)]

    def widest_id(limit: int) -> int:
        return max((length for length in lengths_of_ids if length <= limit), default=0)

    def room_for_id() -> int:
        return room - sum(width + len(_GAP) for width in widths.values())

    for name in _DISPENSABLE:
        if room_for_id() < widest_id(WIDEST_ID_ON_TERMINAL):
            widths.pop(name, None)
    return {"RUN": widest_id(room_for_id()), **widths}


def _lay_out(row: Mapping[str, str], widths: Mapping[str, int], colour: int | None) -> list[str]:
    """Return the one or two lines of a row. An id is never cut, because people copy it."""
    cells = {name: row[name].ljust(width) for name, width in widths.items()}
    cells["STATE"] = _paint(cells["STATE"], colour)

    lines = []
    fits = len(row["RUN"]) <= widths["RUN"] and row["RUN"].isascii()  # other letters may take two columns
    if not fits:
        lines.append(row["RUN"])
        cells["RUN"] = " " * widths["RUN"]
    return [*lines, _GAP.join(cells.values()).rstrip()]


def _paint(text: str, colour: int | None) -> str:
    is_plain = os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb"
    return text if is_plain or colour is None else f"\x1b[{colour}m{text}\x1b[0m"


# --- a pipe --------------------------------------------------------------------------------------------------


def list_for_pipe(runs: Runs, now: float) -> list[str]:
    """Return the lines for a program: the runs that have nodes, and then the others; newest first."""
    newest_first = sorted(runs, key=lambda run: runs[run].recency, reverse=True)
    rows = [_run_row(run, runs[run], now) for run in newest_first]
    head = ("RUN", "STATE", "NODES", "LENGTH", "RESTARTS", "TIME LOST", "ENDED (UTC)", "")

    # A column that is empty in all rows is left out.
    is_used = [any(column) for column in zip(*rows, strict=True)]
    used_head = tuple(compress(head, is_used))
    used_rows = [tuple(compress(row, is_used)) for row in rows]
    return table(used_head, used_rows, WIDEST_RUN_ID)


def _run_row(run: str, listed: ListedRun, now: float) -> tuple[str, ...]:
    overview, account = listed
    size = "" if listed.size is None else str(listed.size)  # programs expect a plain number
    figures = account.row if account else ("", "", "")
    ended = visible(overview.since[: len("2026-01-02 03:04")])
    return visible(run), overview.label, size, *figures, ended, _remark_on(overview, now)


def _remark_on(overview: Overview, now: float) -> str:
    """Return the last column of a run's line: what the run is doing, its step, and why it needs attention.

    A run that has succeeded, was lost or was stopped gets only its short remark, if it has an end time and no nodes.
    """
    has_ended = bool(overview.since) and not overview.alive
    if has_ended and overview.label in ("succeeded", "lost", "stopped"):
        return overview.remark  # the other columns say the rest

    parts = [shorten(overview.sentence, LONGEST_SENTENCE, placeholder=" ..."), describe_step(overview)]
    attention = needs_attention(overview, now)
    if attention and attention.kind != overview.label:
        reason = shorten(attention.reason, 2 * LONGEST_SENTENCE, placeholder=" ...")
        parts.append(f"Attention ({attention.kind})" + ("." if reason in parts[0] else f": {reason}"))
    return " ".join(part for part in parts if part)
