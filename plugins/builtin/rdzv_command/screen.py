"""Lays runs and their nodes out as text."""

from __future__ import annotations

import json
import math
import shutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from itertools import compress
from textwrap import TextWrapper, shorten

from rdzv_core.errors import visible
from rdzv_core.runs import Account, NodeOverview, Overview

MOST_NODES = 30
"""The most nodes that ``rdzv show`` lists, if the terminal has room; nodes that need attention come first."""

WIDEST_RUN_ID = 48
"""In ``rdzv list``, a longer id moves the rest of its own row, and not that of the others."""

LONGEST_SENTENCE = 160
"""Characters about one run in ``rdzv list``."""


def screen(run: str, overview: Overview) -> list[str]:
    """Return the lines of ``rdzv show``. They fit one screen, for any number of nodes."""
    most_nodes = MOST_NODES
    lines = wrapped(_describe_run(run, overview, most_nodes))
    if not sys.stdout.isatty():
        return lines  # a file or a pipe has no height

    # List fewer nodes until the text fits into the terminal.
    size = shutil.get_terminal_size()
    usable_rows = size.lines - 1  # the last row is for the cursor
    while most_nodes > 1 and _count_rows(lines, size.columns) > usable_rows:
        most_nodes -= 1
        lines = wrapped(_describe_run(run, overview, most_nodes))
    return lines


def _count_rows(lines: list[str], columns: int) -> int:
    """A line takes several rows if it has a word that is longer than the terminal is wide."""
    return sum(max(1, math.ceil(len(line) / columns)) for line in lines)


def wrapped(lines: Iterable[str]) -> list[str]:
    """Break long lines between words for a terminal. A program that reads the output gets them whole."""
    if not sys.stdout.isatty():
        return list(lines)

    columns = shutil.get_terminal_size().columns
    wrapper = TextWrapper(columns, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
    parts = []
    for line in lines:
        parts += wrapper.wrap(line) or [""]  # an empty line stays
    return parts


def print_lines(lines: Iterable[str]) -> None:
    """Print the answer of a command for people."""
    sys.stdout.writelines(f"{line}\n" for line in wrapped(lines))


def _describe_run(run: str, overview: Overview, most_nodes: int) -> list[str]:
    """Return a sentence about the run, and a table of at most ``most_nodes`` of its nodes."""
    headline = f"Run '{visible(run)}': {overview.sentence}"
    nodes = overview.rows  # the nodes of the run, and then those that are kept out of it
    if not nodes:
        return [headline]

    # Choose the nodes that need attention most, but show them in their original order, which is by rank.
    most_urgent = sorted(nodes, key=_urgency)[:most_nodes]
    shown = sorted(most_urgent, key=nodes.index)

    reason_head = "REASON" if any(node.reason for node in shown) else ""
    head = ("RANK", "HOST", "STATE", "NODE", "PID", reason_head)
    lines = [headline, "", *table(head, [_node_row(node) for node in shown])]
    if len(nodes) > len(shown):
        lines.append(f"and {len(nodes) - len(shown)} more")
    return lines


def _urgency(node: NodeOverview) -> tuple[bool, bool]:
    """A key that sorts nodes with a problem first, and those that simply run last."""
    has_problem = bool(node.reason) or node.state == "lost"
    return not has_problem, node.state == "running"


def _node_row(node: NodeOverview) -> tuple[str, ...]:
    rank = "" if node.rank is None else str(node.rank)
    pid = "" if node.pid is None else str(node.pid)
    return rank, node.host, node.label, node.node_id, pid, node.reason


def run_table(runs: Mapping[str, tuple[Overview, Account | None]]) -> list[str]:
    """Return the lines of ``rdzv list``: the runs that have nodes, and then the others; newest first."""
    newest_first = sorted(runs, key=lambda run: _recency(*runs[run]), reverse=True)
    rows = [_run_row(run, *runs[run]) for run in newest_first]
    head = ("RUN", "STATE", "NODES", "LENGTH", "RESTARTS", "TIME LOST", "ENDED (UTC)", "")

    # A column that is empty in all rows is left out.
    is_used = [any(column) for column in zip(*rows, strict=True)]
    used_head = tuple(compress(head, is_used))
    used_rows = [tuple(compress(row, is_used)) for row in rows]
    return table(used_head, used_rows, WIDEST_RUN_ID)


def _recency(overview: Overview, account: Account | None) -> tuple[bool, str]:
    """A key for sorting: whether the run has live nodes, and when it has ended, or else begun."""
    began = account.began if account else ""
    return overview.alive > 0, overview.since or began or ""


def _run_row(run: str, overview: Overview, account: Account | None) -> tuple[str, ...]:
    figures = account.row if account else ("", "", "")
    ended = visible(overview.since[: len("2026-01-02 03:04")])
    return visible(run), overview.label, _size_of(overview, account), *figures, ended, _remark_on(overview)


def _size_of(overview: Overview, account: Account | None) -> str:
    """The number of live nodes; for a job that has ended, the number that it had."""
    if overview.state == "unreadable":
        return ""  # it may have nodes, so 0 would be wrong
    if overview.alive:
        return str(overview.alive)
    if account and account.nodes:
        return str(account.nodes)
    return "0"


def _remark_on(overview: Overview) -> str:
    has_ended = bool(overview.since) and not overview.alive
    if has_ended and overview.label in ("succeeded", "lost", "stopped"):
        return ""  # the other columns say it all
    return shorten(overview.sentence, LONGEST_SENTENCE, placeholder=" ...")


def account_lines(account: Account) -> list[str]:
    """Return the summary at the end of ``rdzv history``."""
    lines = ["", account.sentence]
    if account.causes:
        lines += ["", *table(("CAUSE", "FAULTS", "RESTARTS", "TIME LOST"), account.table)]
    if account.remarks:
        lines += ["", *account.remarks]
    return lines


def table(head: tuple[str, ...], rows: Sequence[tuple[str, ...]], widest: int = sys.maxsize) -> list[str]:
    """Return the lines of a table with aligned columns. A cell longer than ``widest`` does not widen its column."""
    columns = zip(head, *rows, strict=True)
    widths = [_width_of(column, widest) for column in columns]

    lines = []
    for row in (head, *rows):
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        lines.append("  ".join(cells).rstrip())
    return lines


def _width_of(column: Iterable[str], widest: int) -> int:
    return max(len(cell) for cell in column if len(cell) <= widest)


def print_json(value: object) -> None:
    """Print the answer of a command with ``--json``."""
    sys.stdout.write(json.dumps(value, indent=2) + "\n")
