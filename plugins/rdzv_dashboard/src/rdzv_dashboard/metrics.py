"""What Prometheus reads: https://prometheus.io/docs/instrumenting/exposition_formats/."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from rdzv_core.events import RoundCompleted
from rdzv_core.runs import Account, Cost
from rdzv_core.text import read_time
from rdzv_dashboard.store import Run, Survey

_Sample = tuple[str, dict[str, str], float]

KINDS = {
    "rdzv_nodes": "gauge Nodes that are alive.",
    "rdzv_rounds_total": "counter Rounds that have completed.",
    "rdzv_lost_nodes": "gauge Nodes that the job has lost.",
    "rdzv_round_wait_seconds": "gauge How long rank 0 waited for the last round.",
    "rdzv_run_state": "gauge Always 1; the labels say what the run does, or how it has ended.",
    "rdzv_run_end_timestamp_seconds": "gauge When the run ended, or lost its last node.",
    "rdzv_bad_nodes": "gauge Nodes of a host that are lost, failed, stalled, slow, draining, drained or unfit now.",
    "rdzv_host_failures": "gauge How often a host was lost, failed or stalled.",
    "rdzv_job_seconds": "gauge How long the job has run since its first round.",
    "rdzv_faults": "gauge The faults of the job, by cause.",
    "rdzv_restarts": "gauge The restarts of the job, by cause.",
    "rdzv_lost_seconds": "gauge The time that the job has lost, by cause. Without steps, it is a lower bound.",
    "rdzv_repeated_steps": "gauge Steps that the job has done twice.",
    "rdzv_runs_complete": "gauge 0 while the dashboard still reads the backend, so runs may be missing or outdated.",
}

HOST_FAULTS = {"loss": "lost", "failure": "failed", "hang": "stalled"}


def metrics(survey: Survey) -> str:
    """Write the metrics of all runs in the text format of Prometheus."""
    lines = {}
    for name, about in KINDS.items():
        kind, _, help = about.partition(" ")
        lines[name] = [f"# HELP {name} {help}", f"# TYPE {name} {kind}"]
    lines["rdzv_runs_complete"].append(f"rdzv_runs_complete {survey.is_complete:d}")
    for run, found in survey.runs.items():
        for name, labels, value in _samples(found):
            text = ",".join(f'{key}="{_escaped(label)}"' for key, label in {"run": run, **labels}.items())
            lines[name].append(f"{name}{{{text}}} {value}")
    return "".join(f"{line}\n" for family in lines.values() for line in family)


def _samples(run: Run) -> Iterator[_Sample]:
    seen, events, account = run
    yield "rdzv_run_state", {"state": seen.state, "outcome": seen.outcome}, 1
    if seen.state == "unreadable":  # it may be healthy, and only have another run key
        return

    completed = [event for event in events if isinstance(event, RoundCompleted)]
    yield "rdzv_nodes", {}, seen.alive
    yield "rdzv_rounds_total", {}, completed[-1].round if completed else 0
    yield "rdzv_lost_nodes", {}, account.causes.get("loss", Cost()).faults if account else 0
    yield "rdzv_round_wait_seconds", {}, completed[-1].waited if completed else 0.0
    if end := read_time(seen.since):
        yield "rdzv_run_end_timestamp_seconds", {}, end
    bad = (*(node for node in seen.nodes if node.trouble or node.state == "lost"), *seen.kept_out)
    for (host, state), count in Counter((node.host, node.trouble or node.state) for node in bad).items():
        yield "rdzv_bad_nodes", {"host": host, "state": state}, count
    if account is not None:
        yield from _account(account)


def _account(account: Account) -> Iterator[_Sample]:
    for name, value in (("rdzv_job_seconds", account.seconds), ("rdzv_repeated_steps", account.repeated_steps)):
        if value is not None:
            yield name, {}, value
    for cause, cost in account.causes.items():
        for name, value in (("faults", cost.faults), ("restarts", cost.restarts), ("lost_seconds", cost.seconds)):
            if value:
                yield f"rdzv_{name}", {"cause": cause}, value
    for cause, kind in HOST_FAULTS.items():
        counts = {host: faults.get(cause, 0) for host, faults in account.hosts.items()}
        counts[""] = account.causes.get(cause, Cost()).faults - sum(counts.values())
        yield from (("rdzv_host_failures", {"host": host, "kind": kind}, n) for host, n in counts.items() if n)


def _escaped(label: str) -> str:
    return label.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
