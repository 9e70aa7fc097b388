"""What Prometheus reads: https://prometheus.io/docs/instrumenting/exposition_formats/."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

from rdzv_core.events import RoundCompleted
from rdzv_core.runs import Account, Attention, Cost, Overview
from rdzv_core.text import read_time
from rdzv_dashboard.store import Run, RunList, Store

_Sample = tuple[str, dict[str, str], float]
"""The name of a metric, its labels, and its value."""

CONTENT_TYPE = "text/plain; version=0.0.4"

METRICS = {
    "rdzv_nodes": ("gauge", "Nodes that are alive."),
    "rdzv_max_nodes": ("gauge", "The most nodes that a round can have."),
    "rdzv_rounds_total": ("counter", "Rounds that have completed."),
    "rdzv_lost_nodes": ("gauge", "Nodes that the job has lost."),
    "rdzv_round_wait_seconds": ("gauge", "How long rank 0 waited for the last round."),
    "rdzv_run_state": ("gauge", "Always 1; the labels say what the run does, or how it has ended."),
    "rdzv_run_end_timestamp_seconds": ("gauge", "When the run ended, or lost its last node."),
    "rdzv_bad_nodes": (
        "gauge",
        "Nodes of a host that are lost, failed, stalled, slow, draining, drained or unfit now.",
    ),
    "rdzv_host_failures": ("gauge", "How often a host was lost, failed or stalled."),
    "rdzv_job_seconds": ("gauge", "How long the job has run since its first round."),
    "rdzv_faults": ("gauge", "The faults of the job, by cause."),
    "rdzv_restarts": ("gauge", "The restarts of the job, by cause."),
    "rdzv_lost_seconds": ("gauge", "The time that the job has lost, by cause. Without steps, it is a lower bound."),
    "rdzv_repeated_steps": ("gauge", "Steps that the job has done twice."),
    "rdzv_attention": ("gauge", "1 if the run needs attention for this kind of trouble."),
    "rdzv_delayed_seconds": ("gauge", "For how long ranks have waited or stood still, without an announced pause."),
    "rdzv_crashes_in_a_row": ("gauge", "The rounds of a crash loop; 0 if the job is in none."),
    "rdzv_waiting_nodes": ("gauge", "Nodes that wait while no round runs, also for the next job with this id."),
    "rdzv_step": ("gauge", "The last reported step."),
    "rdzv_step_timestamp_seconds": ("gauge", "When that step was reported."),
    "rdzv_saved_step": ("gauge", "The step of the last checkpoint; 0 before the first save."),
    "rdzv_saved_timestamp_seconds": ("gauge", "When that checkpoint was saved."),
    "rdzv_runs_complete": (
        "gauge",
        "0 if runs may be missing or outdated: the dashboard still reads the backend, or that cannot list its runs.",
    ),
}
"""The type and the help text of each metric."""

HOST_FAULTS = {"loss": "lost", "failure": "failed", "hang": "stalled"}
"""For each cause that a host can be blamed for, the label ``kind`` of ``rdzv_host_failures``."""

_FAULTS = ("loss", "failure", "hang", "notice", "outage")
CAUSES = {
    "rdzv_faults": _FAULTS,
    "rdzv_restarts": (*_FAULTS, "other", "unknown"),
    "rdzv_lost_seconds": (*_FAULTS, "other", "unknown", "waiting"),
}
"""The causes that each of these metrics can have."""


def scrape(store: Store) -> tuple[int, str]:
    """Return the HTTP status and the text for Prometheus. Strangers may read it, so it never quotes an error."""
    try:
        return 200, metrics(store.run_list())
    except ValueError:
        return 503, "The backend cannot be read.\n"


def metrics(run_list: RunList) -> str:
    """Write the metrics of all runs in the text format of Prometheus."""
    # The format requires that all lines of one metric stand together.
    lines_by_metric = {
        name: [f"# HELP {name} {help_text}", f"# TYPE {name} {kind}"] for name, (kind, help_text) in METRICS.items()
    }
    lines_by_metric["rdzv_runs_complete"].append(f"rdzv_runs_complete {run_list.is_complete:d}")
    for run_id, run in run_list.runs.items():
        samples = [*_zeros(run), *_samples(run)]  # a later value replaces the zero of its series
        values = {(name, _format_labels({"run": run_id, **labels})): value for name, labels, value in samples}
        for (name, pairs), value in values.items():
            lines_by_metric[name].append(f"{name}{{{pairs}}} {value}")
    return "".join(f"{line}\n" for lines in lines_by_metric.values() for line in lines)


def _format_labels(labels: dict[str, str]) -> str:
    return ",".join(f'{key}="{_escaped(label)}"' for key, label in labels.items())


def _zeros(run: Run) -> Iterator[_Sample]:
    """Yield 0 for the metrics that count a live run's troubles, such as faults, restarts and lost time.

    Prometheus sees no increase in a series that begins with 1. A value that is unknown gets no 0.
    """
    overview, _, account = run
    if not overview.alive:
        return
    for kind in Attention.KINDS:
        yield "rdzv_attention", {"kind": kind}, 0

    if overview.state == "waiting":  # for its first round
        yield "rdzv_rounds_total", {}, 0
        yield "rdzv_lost_nodes", {}, 0
    elif account is None:
        return  # its history is missing, so its faults are unknown
    if account is None or account.rounds == 1:
        yield "rdzv_repeated_steps", {}, 0

    costs = account.causes if account else {}
    for name, causes in CAUSES.items():
        for cause in causes:
            cost = costs.get(cause, Cost())
            is_unknown = name == "rdzv_lost_seconds" and cost.restarts and cost.seconds is None
            if not is_unknown:
                yield name, {"cause": cause}, 0

    for host in ("", *(node.host for node in overview.nodes)):
        for kind in HOST_FAULTS.values():
            yield "rdzv_host_failures", {"host": host, "kind": kind}, 0


def _samples(run: Run) -> Iterator[_Sample]:
    overview, events, account = run
    yield "rdzv_run_state", {"state": overview.state, "outcome": overview.outcome}, 1
    if attention := run.attention:
        yield "rdzv_attention", {"kind": attention.kind}, 1
    if overview.state == "unreadable":
        # The run may be healthy, and only use a secret run key that the dashboard was not given. Zeros in the other
        # metrics would raise a false alarm.
        return

    yield "rdzv_nodes", {}, overview.alive
    if account is not None:
        yield "rdzv_lost_nodes", {}, _count_faults(account, "loss")

    completed = [event for event in events if isinstance(event, RoundCompleted)]
    if completed:
        yield "rdzv_rounds_total", {}, completed[-1].round
        yield "rdzv_round_wait_seconds", {}, completed[-1].waited

    ended_at = read_time(overview.since)
    if ended_at:  # a run that goes on, or whose end is unknown, has no such time
        yield "rdzv_run_end_timestamp_seconds", {}, ended_at

    if overview.alive:
        yield "rdzv_delayed_seconds", {}, overview.delayed_seconds
        yield "rdzv_crashes_in_a_row", {}, overview.crashes
        yield "rdzv_waiting_nodes", {}, overview.waiting_nodes
    if overview.max_nodes:
        yield "rdzv_max_nodes", {}, overview.max_nodes
    if overview.step is not None:
        yield "rdzv_step", {}, overview.step
        yield "rdzv_step_timestamp_seconds", {}, read_time(overview.step_at) or 0.0
    if overview.saved_step is not None:
        yield "rdzv_saved_step", {}, overview.saved_step
    if saved_at := read_time(overview.saved_at):
        yield "rdzv_saved_timestamp_seconds", {}, saved_at

    yield from _bad_node_samples(overview)
    if account is not None:
        yield from _account_samples(_without_backoff(account, overview))
        yield from _host_failure_samples(account)


def _bad_node_samples(overview: Overview) -> Iterator[_Sample]:
    # A live node's `trouble` is "failed", "stalled", "slow" or "draining", and empty if the node is well.
    bad_nodes = [node for node in overview.nodes if node.trouble or node.state == "lost"]
    bad_nodes += overview.kept_out  # drained, or unfit after a health check
    counts = Counter((node.host, node.trouble or node.state) for node in bad_nodes)
    for (host, state), count in counts.items():
        yield "rdzv_bad_nodes", {"host": host, "state": state}, count


def _without_backoff(account: Account, overview: Overview) -> Account:
    """If the job goes on, leave its wait for the next round out of the summary, unless it waits for nodes.

    The summary first books any such wait as ``waiting``. The next round books a backoff, the pause after a failure, as
    ``failure`` instead, so Prometheus's ``increase()`` would count it twice.
    """
    goes_on = overview.state in ("running", "restarting")
    has_lost_member = any(node.state == "lost" for node in overview.nodes)  # also when its replacement is here
    waits_for_nodes = overview.missing_nodes > 0 or has_lost_member
    if not account.last_wait or not goes_on or waits_for_nodes:
        return account

    waiting = account.causes["waiting"]
    earlier_waits = round((waiting.seconds or 0.0) - account.last_wait, 3)
    return replace(account, causes={**account.causes, "waiting": replace(waiting, seconds=earlier_waits)})


def _account_samples(account: Account) -> Iterator[_Sample]:
    """Yield the job's length and what its faults have cost. Leave out unknown values (None), and costs of zero."""
    if account.seconds is not None:
        yield "rdzv_job_seconds", {}, account.seconds
    if account.repeated_steps is not None:
        yield "rdzv_repeated_steps", {}, account.repeated_steps

    for cause, cost in account.causes.items():
        values = {"rdzv_faults": cost.faults, "rdzv_restarts": cost.restarts, "rdzv_lost_seconds": cost.seconds}
        for name, value in values.items():
            if value:
                yield name, {"cause": cause}, value


def _host_failure_samples(account: Account) -> Iterator[_Sample]:
    for cause, kind in HOST_FAULTS.items():
        counts = {host: faults.get(cause, 0) for host, faults in account.hosts.items()}
        # The faults that no host is blamed for get an empty label.
        counts[""] = _count_faults(account, cause) - sum(counts.values())
        for host, count in counts.items():
            if count:
                yield "rdzv_host_failures", {"host": host, "kind": kind}, count


def _count_faults(account: Account, cause: str) -> int:
    return account.causes.get(cause, Cost()).faults


def _escaped(label: str) -> str:
    return label.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
