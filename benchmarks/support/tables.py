"""Prints the runs of the recovery benchmarks as Markdown tables."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Mapping, Sequence


def median_and_range(values: Sequence[float], form: str = ".1f") -> str:
    if not values:
        return "none"
    return f"{statistics.median(values):{form}} ({min(values):{form}} to {max(values):{form}})"


def print_table[Runs](title: str, rows: Mapping[str, Mapping[str, Runs]], describe: Callable[[Runs], object]) -> None:
    """Print what ``describe`` says of the runs in each row and column."""
    columns = next(iter(rows.values()))
    print(f"| {title} |", " | ".join(columns), "|")
    print("|---" * (1 + len(columns)) + "|")
    for name, row in rows.items():
        print(f"| {name} |", " | ".join(str(describe(runs)) for runs in row.values()), "|")
    print()
