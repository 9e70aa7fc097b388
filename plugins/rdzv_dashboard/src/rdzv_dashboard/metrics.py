"""What Prometheus reads: https://prometheus.io/docs/instrumenting/exposition_formats/."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from rdzv_core.events import Event, MembersLost, NodeFailed, RoundCompleted, RoundStalled
from rdzv_core.runs import Overview
from rdzv_core.text import read_time

KINDS = {
    "rdzv_nodes": "gauge Nodes that are alive.",
    "rdzv_rounds_total": "counter Rounds that have completed.",
    "rdzv_lost_nodes": "gauge Nodes that were lost, as far back as the history of the run goes.",
    "rdzv_round_wait_seconds": "gauge How long rank 0 waited for the last round.",
    "rdzv_run_state": "gauge Always 1; the labels say what the run does, or how it has ended.",
    "rdzv_run_end_timestamp_seconds": "gauge When the run ended, or lost its last node.",
    "rdzv_bad_nodes": "gauge Nodes of a host that are lost, failed, stalled, slow, draining, drained or unfit now.",
    "rdzv_host_failures": "gauge How often a host was lost, failed or stalled, as far back as the history goes.",
}


def metrics(runs: Mapping[str, tuple[Overview, Sequence[Event]]]) -> str:
    """Write the metrics of all runs in the text format of Prometheus."""
    lines = {}
    for name, about in KINDS.items():
        kind, _, help = about.partition(" ")
        lines[name] = [f"# HELP {name} {help}", f"# TYPE {name} {kind}"]
    for run, (seen, events) in runs.items():
        for name, labels, value in _samples(seen, events):
            text = ",".join(f'{key}="{_escaped(label)}"' for key, label in {"run": run, **labels}.items())
            lines[name].append(f"{name}{{{text}}} {value}")
    return "".join(f"{line}\n" for family in lines.values() for line in family)


def _samples(seen: Overview, events: Sequence[Event]) -> Iterator[tuple[str, dict[str, str], float]]:
    completed = [event for event in events if isinstance(event, RoundCompleted)]
    yield "rdzv_nodes", {}, seen.alive
    yield "rdzv_rounds_total", {}, completed[-1].round if completed else 0
    yield "rdzv_lost_nodes", {}, sum(event.lost for event in events if isinstance(event, MembersLost))
    yield "rdzv_round_wait_seconds", {}, completed[-1].waited if completed else 0.0
    yield "rdzv_run_state", {"state": seen.state, "outcome": seen.outcome}, 1
    if end := read_time(seen.since):
        yield "rdzv_run_end_timestamp_seconds", {}, end
    bad = (*(node for node in seen.nodes if node.trouble or node.state == "lost"), *seen.kept_out)
    for (host, state), count in Counter((node.host, node.trouble or node.state) for node in bad).items():
        yield "rdzv_bad_nodes", {"host": host, "state": state}, count
    for (host, kind), count in Counter(_failures(events)).items():
        yield "rdzv_host_failures", {"host": host, "kind": kind}, count


def _failures(events: Sequence[Event]) -> Iterator[tuple[str, str]]:
    for event in events:
        if isinstance(event, MembersLost):
            yield from ((host, "lost") for host in event.hosts)
        elif isinstance(event, NodeFailed | RoundStalled):
            yield event.host, "failed" if isinstance(event, NodeFailed) else "stalled"


def _escaped(label: str) -> str:
    return label.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
