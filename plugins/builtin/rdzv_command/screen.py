"""Lays runs and their nodes out as text."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from itertools import compress
from textwrap import TextWrapper, shorten

from rdzv_core.errors import visible
from rdzv_core.runs import Account, NodeOverview, Overview

MANY = 30
"""The most nodes that ``rdzv show`` lists, if the terminal has room; nodes that need attention come first."""

WIDEST_RUN_ID = 48
"""In ``rdzv list``, a longer id moves the rest of its own row, and not that of the others."""

LONGEST_SENTENCE = 160
"""Characters about one run in ``rdzv list``."""


def screen(run: str, seen: Overview) -> list[str]:
    """One screen, for any number of nodes."""
    lines = wrapped(_lines(run, seen, MANY))
    if sys.stdout.isatty():
        columns, rows = shutil.get_terminal_size()
        many = MANY
        # The terminal breaks long words, and the cursor needs a line too.
        while many > 1 and sum(1 + max(0, len(line) - 1) // columns for line in lines) >= rows:
            many -= 1
            lines = wrapped(_lines(run, seen, many))
    return lines


def wrapped(lines: Iterable[str]) -> list[str]:
    """Break long lines between words for a terminal. A program that reads the output gets them whole."""
    if not sys.stdout.isatty():
        return list(lines)
    columns = shutil.get_terminal_size().columns
    wrapper = TextWrapper(columns, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)
    return [part for line in lines for part in wrapper.wrap(line) or [""]]


def print_lines(lines: Iterable[str]) -> None:
    """Print the answer of a command for people."""
    sys.stdout.writelines(f"{line}\n" for line in wrapped(lines))


def _lines(run: str, seen: Overview, many: int) -> list[str]:
    lines = [f"Run '{visible(run)}': {seen.sentence}"]
    nodes = seen.rows
    if not nodes:
        return lines
    urgent = sorted(nodes, key=lambda node: (not node.reason and node.state != "lost", node.state == "running"))
    shown = sorted(urgent[:many], key=nodes.index)
    head = ("RANK", "HOST", "STATE", "NODE", "PID", "REASON" if any(node.reason for node in shown) else "")
    lines += ["", *table(head, [_row(node) for node in shown])]
    if len(nodes) > len(shown):
        lines.append(f"and {len(nodes) - len(shown)} more")
    return lines


def _row(node: NodeOverview) -> tuple[str, ...]:
    rank, pid = ("" if number is None else str(number) for number in (node.rank, node.pid))
    return rank, node.host, node.label, node.node_id, pid, node.reason


def run_table(runs: Mapping[str, tuple[Overview, Account | None]]) -> list[str]:
    """The lines of ``rdzv list``: the runs that have nodes, and then the others; newest first."""

    def recency(run: str) -> tuple[bool, str]:
        seen, account = runs[run]
        return seen.alive > 0, seen.since or (account and account.began) or ""

    rows = [_run_row(run, *runs[run]) for run in sorted(runs, key=recency, reverse=True)]
    head = "RUN", "STATE", "NODES", "LENGTH", "RESTARTS", "TIME LOST", "ENDED (UTC)", ""
    is_used = [*map(any, zip(*rows, strict=True))]
    return table(tuple(compress(head, is_used)), [tuple(compress(row, is_used)) for row in rows], WIDEST_RUN_ID)


def _run_row(run: str, seen: Overview, account: Account | None) -> tuple[str, ...]:
    nodes, figures = seen.alive or (account and account.nodes) or 0, account.row if account else ("", "", "")
    is_all_said = seen.since and seen.label in ("succeeded", "lost", "stopped") and not seen.alive
    remark = "" if is_all_said else shorten(seen.sentence, LONGEST_SENTENCE, placeholder=" ...")
    size = "" if seen.state == "unreadable" else str(nodes)
    return visible(run), seen.label, size, *figures, visible(seen.since[: len("2026-01-02 03:04")]), remark


def account_lines(account: Account) -> list[str]:
    """The end of ``rdzv history``."""
    lines = ["", account.sentence]
    if account.causes:
        lines += ["", *table(("CAUSE", "FAULTS", "RESTARTS", "TIME LOST"), account.table)]
    return [*lines, "", *account.remarks] if account.remarks else lines


def table(head: tuple[str, ...], rows: Sequence[tuple[str, ...]], widest: int = sys.maxsize) -> list[str]:
    """The lines of a table with aligned columns. A cell that is longer than ``widest`` does not widen its column."""
    columns = zip(head, *rows, strict=True)
    widths = [max(len(cell) for cell in column if len(cell) <= widest) for column in columns]
    return ["  ".join(f"{cell:<{w}}" for cell, w in zip(row, widths, strict=True)).rstrip() for row in (head, *rows)]


def print_json(value: object) -> None:
    """Print the answer of a command with ``--json``."""
    sys.stdout.write(json.dumps(value, indent=2) + "\n")
