"""Runs one ending of ``workers/endings.py`` with a real launcher, and lists what a user or a tool can see of it."""

from __future__ import annotations

import json
import re
import signal
from collections.abc import Iterator
from pathlib import Path

from tests.jobs.launcher import WORKERS, Job, Node, python_path

RESTARTS = {"restart": 1, "giving up": 2}
"""The value of ``--max-restarts`` for the endings that need restarts."""

ERRORS = {
    "sample 4711 has no label": "the exception",
    "by peer": "the lost peer",
    "Operation timed out": "the timeout",
    "got signal: 15": "the signal",
}
"""What an error file may quote."""

OWN_TO_A_JOB = {"MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RUN_ID", "TORCHELASTIC_ERROR_FILE"}
"""The variables whose values differ between any two jobs."""


def run_ending(job: Job, ending: str) -> set[str]:
    """Return the facts of this ending, such as ``status: 1``. Two jobs that report the same have the same facts."""
    folder = job.folder / "node"
    options = [
        "--nnodes=1",
        "--nproc-per-node=2",
        f"--max-restarts={RESTARTS.get(ending, 0)}",
        f"--rdzv-backend={job.backend}",
        f"--rdzv-endpoint={job.endpoint}",
        f"--rdzv-id={job.run_id}",
        "--rdzv-conf=" + ",".join(f"{name}={value}" for name, value in job.conf.items()),
        "--local-addr=127.0.0.1",
        f"--log-dir={folder / 'logs'}",
        "--tee=3",
    ]
    node = job.run(
        "node",
        ["torchrun", *options, str(WORKERS / "endings.py"), ending],
        GLOO_SOCKET_IFNAME="lo",
        PYTHONPATH=python_path(Path(__file__).with_name("recorder")),
        TORCHELASTIC_ERROR_FILE=str(folder / "error.json"),
    )

    if ending == "SIGTERM":
        job.wait(lambda: len(list(folder.glob("variables-*.json"))) == 2, "both workers")
        # The agent records some events and metrics only after the start, and an early signal would cut those off.
        job.wait(lambda: ".healthy" in (folder / "metrics").read_text(), "the agent's first check of its workers")
        node.signal(signal.SIGTERM)

    return {
        f"status: {job.statuses()['node']}",
        *_read_report(node),
        *_read_error_file(folder / "error.json"),
        *_list_log_files(folder / "logs"),
        *_read_variables(folder),
        *(f"event: {name}" for name in (folder / "events").read_text().splitlines()),
        *_read_metrics(folder / "metrics"),
    }


def _read_report(node: Node) -> Iterator[str]:
    log = node.log()
    if "failed (exitcode: " in log:
        yield "log: failed (exitcode"

    _, _, report = log.rpartition("\nFailures:\n")
    others, has_report, root_cause = report.partition("\nRoot Cause")
    if has_report:
        yield from (f"failure: rank {rank}" for rank in re.findall(r"^  rank +: (\d+)", others, re.MULTILINE))
        yield from (f"root cause: rank {rank}" for rank in re.findall(r"^  rank +: (\d+)", root_cause, re.MULTILINE))


def _read_error_file(path: Path) -> Iterator[str]:
    if not path.exists():
        return

    message = json.loads(path.read_text())["message"]
    yield from (f"error file: key {key}" for key in (*message, *message["extraInfo"]))
    yield from (f"error file: {name}" for words, name in ERRORS.items() if words in message["message"])


def _read_metrics(path: Path) -> Iterator[str]:
    for name in path.read_text().splitlines():
        # A quick crash may come before the agent's first check, which would have found the workers healthy.
        if name.startswith("workers.") and not name.endswith(".healthy"):
            yield f"metric: {name}"


def _list_log_files(log_dir: Path) -> Iterator[str]:
    for run_folder in log_dir.iterdir():  # its name is random
        files = [path.relative_to(run_folder) for path in run_folder.rglob("*") if path.is_file()]
        yield from (f"file: {path}" for path in files)


def _read_variables(folder: Path) -> Iterator[str]:
    for path in folder.glob("variables-*.json"):
        _, attempt, rank = path.stem.split("-")
        for name, value in json.loads(path.read_text()).items():
            is_comparable = name not in OWN_TO_A_JOB and not name.startswith("RDZV_TEST_")
            yield f"variable: {name}={value if is_comparable else '...'} in attempt {attempt} of rank {rank}"
