"""``benchmarks.hangs.verdicts --kinds``: which hangs end, and which healthy pauses are left alone?"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass
from datetime import datetime
from http.server import ThreadingHTTPServer
from pathlib import Path

import psutil
from rdzv_redis import RedisServer

from benchmarks.support.standstills.kinds import KINDS
from benchmarks.support.standstills.server import Server
from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import TRAINERS, Job
from tests.jobs.queries import history

WORKER = Path(__file__).parent / "verdict_programs" / "standstills"
LIBRARIES = [TRAINERS.with_name("hangs"), TRAINERS.with_name("programs"), TRAINERS]
IMPORTS = ["torch.distributed.checkpoint", "torch.distributed.pipelining"]
HOSTS = ["127.0.0.1", "127.0.0.2"]

TIMEOUT = 10  # hang_timeout, in seconds
PAUSE = 3  # a healthy pause lasts so many times hang_timeout
STALL = 12  # stall_timeout is so many times hang_timeout, as 1h is to 5m

START = 120  # seconds for a job to import its libraries
GRACE = 60  # seconds for a job to end after a verdict

REPORT = re.compile(r"\[rdzv\] (.{19}).* (?:is delayed|has stalled \(a hang\)): (?:rank \d+ on (\S+) has kept)?(.*)")
"""The time of a line in the log, the host that it says the others wait for, and the rest."""

LONG_TIMEOUT = 300
IDLE_PROCESSES = 1000
LONG_KINDS = ["beside-wandb", "beside-psutil"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """What became of one job."""

    kind: str
    has_both: bool
    """It had ``stall_timeout`` too."""
    reported: bool
    restarted: bool
    finished: bool
    seconds: int | None
    """From the start of the standstill to the verdict."""
    named: list[str]
    innocent: list[str]
    """Those that a verdict or a report of a delay has named wrongly."""
    reason: str

    @property
    def has_ended(self) -> bool:
        """A verdict that comes before the hang ends none."""
        return self.restarted and self.finished and self.seconds is not None and self.seconds > 0

    @property
    def is_unharmed(self) -> bool:
        return self.finished and (not self.restarted or KINDS[self.kind].is_silent)


class Trial:
    """One running job."""

    def __init__(self, kind: str, timeout: int, port: int, job: Job, *, has_both: bool) -> None:
        self.job = job
        self._kind = kind
        self._timeout = timeout
        self._has_both = has_both
        self._began = time.time()
        self._suspended: list[psutil.Process] | None = None

        job.worker = str(WORKER)
        job.max_restarts = 1
        job.conf = {"hang_timeout": timeout}
        if has_both:
            job.conf["stall_timeout"] = STALL * timeout

        plan = {
            "kind": kind,
            "folder": str(job.folder),
            "pause": PAUSE * timeout,
            "port": port,
            "limit": STALL * timeout,
        }
        job.environment = {
            "VERDICTS_PLAN": json.dumps(plan),
            "PYTHONPATH": os.pathsep.join(map(str, LIBRARIES)),
            "GLOO_SOCKET_IFNAME": "lo",
            "HF_HUB_OFFLINE": "1",
            "TORCHINDUCTOR_CACHE_DIR": str(job.folder / "inductor"),
            "WANDB_MODE": "offline",
            "WANDB_ERROR_REPORTING": "false",
            **{f"WANDB_{name}_DIR": str(job.folder) for name in ("CACHE", "CONFIG", "DATA")},
        }
        if not KINDS[kind].is_fresh:
            job.environment |= {"PET_RUN_PATH": "1", "PET_START_METHOD": "fork"}

    def start(self) -> None:
        for host in HOSTS[: KINDS[self._kind].workers]:
            self.job.local_addr = host
            self.job.start(host)

    def result(self) -> Result | None:
        """None while the job runs."""
        mark = self.job.folder / "stands-still"
        since = mark.stat().st_mtime if mark.exists() else None  # the start of the standstill
        if since and self._kind == "job-is-suspended":
            self._suspend_and_resume(since)

        statuses = {node.process.poll() for node in self.job.nodes.values()}
        log = "".join(node.log() for node in self.job.nodes.values())
        if None in statuses and time.time() < self._deadline(since, log):
            return None
        return self._judge(since, log, finished=statuses == {0})

    def _deadline(self, since: float | None, log: str) -> float:
        """Return when the benchmark stops waiting for this job."""
        seconds = PAUSE * self._timeout
        if self._has_both:
            seconds += STALL * self._timeout

        if since is None:
            return self._began + START + seconds + GRACE
        hangs_without_verdict = KINDS[self._kind].hangs and "has stalled" not in log
        if hangs_without_verdict:
            return since + seconds
        return since + seconds + GRACE

    def _judge(self, since: float | None, log: str, *, finished: bool) -> Result:
        job = self.job
        events = history(job.endpoint, job.run_id, job.backend)
        (job.folder / "history.json").write_text(json.dumps(events, indent=1))
        stalls = [event for event in events if event["event"] == "round_stalled"]

        reports = []
        seconds_to_verdict = None
        if since is not None:
            reports = sorted((at, host, rest) for at, host, rest in REPORT.findall(log) if time_of(at) > since)
            if stalls:
                seconds_to_verdict = round(time_of(stalls[0]["at"]) - since)

        blamed = {event["host"] for event in events if event["event"] in ("round_stalled", "node_failed")}
        blamed |= {host for _, host, _ in reports}
        file_of_late_rank = job.folder / f"rank-{KINDS[self._kind].late}"
        late_host = file_of_late_rank.read_text() if file_of_late_rank.exists() else ""

        return Result(
            kind=self._kind,
            has_both=self._has_both,
            reported=bool(reports),
            restarted=any((event.get("round") or 0) > 1 for event in events),
            finished=finished,
            seconds=seconds_to_verdict,
            named=sorted({event["host"] for event in stalls} - {""}),
            innocent=sorted(blamed - {"", late_host}),
            reason=reports[-1][2].strip() if reports else "",
        )

    def _suspend_and_resume(self, since: float) -> None:
        """Stop all processes of the job at the first call. Let them go on once the pause is over."""
        if self._suspended is None:
            self._suspended = list(self.job.processes())
            send_to_all(self._suspended, signal.SIGSTOP)
        elif time.time() > since + PAUSE * self._timeout:
            send_to_all(self._suspended, signal.SIGCONT)


def send_to_all(processes: Sequence[psutil.Process], number: int) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def time_of(text: str) -> float:
    """The history has UTC, and a log has local time."""
    return datetime.fromisoformat(text.replace(" UTC", "+00:00")).timestamp()


@contextmanager
def idle_processes(count: int) -> Iterator[None]:
    """They read a pipe, so they end with this process."""
    read, write = os.pipe()
    with ExitStack() as stack:
        for _ in range(count):
            stack.enter_context(subprocess.Popen(["cat"], stdin=read))
        stack.callback(os.close, read)
        stack.callback(os.close, write)
        yield


def run(jobs: Sequence[tuple[str, bool]], timeout: int, together: int, logs: Path) -> Iterator[Result]:
    """Run the jobs, so many side by side. Each is a kind, and whether it has both timeouts."""
    waiting = list(jobs)
    running = []
    with (
        RedisServer() as store,
        ForkServer(IMPORTS, LIBRARIES) as forks,
        ThreadingHTTPServer(("127.0.0.1", 0), Server) as server,
        ExitStack() as stack,
    ):
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        forks.warm_up()

        while waiting or running:
            if waiting and len(running) < together:
                kind, has_both = waiting.pop(0)
                folder = Path(tempfile.mkdtemp(prefix=f"{kind}-{'both' if has_both else 'alone'}-", dir=logs))
                nodes = str(KINDS[kind].workers)
                job = Job(folder=folder, backend="redis", endpoint=store.endpoint, nnodes=nodes, fork_server=forks)
                running.append(Trial(kind, timeout, server.server_port, stack.enter_context(job), has_both=has_both))
                running[-1].start()

            time.sleep(1.5)
            for trial in running.copy():
                if result := trial.result():
                    running.remove(trial)
                    trial.job.clean_up()
                    yield result


def table(results: Sequence[Result]) -> Iterator[str]:
    """A row for each hang, one for each healthy job, and the sums."""
    by_kind = {name: [result for result in results if result.kind == name] for name in KINDS}

    yield "| hang | reported | ended by `hang_timeout` alone | with both timeouts | named |"
    yield "|---|---|---|---|---|"
    for name, own in by_kind.items():
        if own and KINDS[name].hangs:
            yield row_of_hang(name, own)

    yield ""
    yield "| healthy job | restarted | finished | innocent hosts named |"
    yield "|---|---|---|---|"
    for name, own in by_kind.items():
        if not KINDS[name].hangs:
            yield from map(row_of_healthy_job, own)

    yield ""
    for what, good in measures(results).items():
        yield f"{what}: {sum(good)} of {len(good)}"


def row_of_hang(name: str, results: Sequence[Result]) -> str:
    def time_to_end(result: Result) -> str:
        return f"{result.seconds} s" if result.has_ended else "no"

    reported = "yes" if all(result.reported for result in results) else "NO"
    alone = "".join(time_to_end(result) for result in results if not result.has_both)
    with_both = "".join(time_to_end(result) for result in results if result.has_both)

    if any(result.innocent for result in results):
        named = "AN INNOCENT HOST"
    elif any(result.named for result in results):
        named = "the late host"
    else:
        named = "nobody"
    return f"| {name} | {reported} | {alone} | {with_both} | {named} |"


def row_of_healthy_job(result: Result) -> str:
    if not result.restarted:
        restarted = "no"
    elif KINDS[result.kind].is_silent:
        restarted = "yes, a silent wait"
    else:
        restarted = "YES"
    finished = "yes" if result.finished else "NO"
    return f"| {result.kind} | {restarted} | {finished} | {len(result.innocent)} |"


def measures(results: Sequence[Result]) -> dict[str, list[bool]]:
    """For each measure: which jobs meet it. All must."""
    hangs = [result for result in results if KINDS[result.kind].hangs]
    alone = [result for result in hangs if not result.has_both and not KINDS[result.kind].needs_limit]
    both = [result for result in hangs if result.has_both and KINDS[result.kind].workers > 1]
    return {
        "Hung jobs that were reported": [result.reported for result in hangs],
        "Hangs ended by hang_timeout alone, of those that need no hard limit": [result.has_ended for result in alone],
        "Hangs of several workers ended with both timeouts": [result.has_ended for result in both],
        "Healthy jobs unharmed, or silent": [result.is_unharmed for result in results if result not in hangs],
        "Jobs that named no innocent host": [not result.innocent for result in results],
    }


def measure(names: Sequence[str], together: int, logs: Path, *, is_long: bool, as_json: bool) -> int:
    """Run these kinds, or all; print the table, and return the exit status."""
    names = names or (LONG_KINDS if is_long else [*KINDS])
    if unknown := set(names) - KINDS.keys():
        sys.exit(f"Unknown kinds: {', '.join(sorted(unknown))}. Choose from: {', '.join(KINDS)}.")
    if not all(folder.is_dir() for folder in LIBRARIES):
        sys.exit("wandb, torchdata and more are not installed. Run `make hang-libraries`.")

    # Each job is a kind, and whether it has stall_timeout too.
    if is_long:
        jobs = [(name, False) for name in names]
    else:
        jobs = [(name, True) for name in names]
        jobs += [(name, False) for name in names if KINDS[name].hangs]

    results = []
    with idle_processes(IDLE_PROCESSES if is_long else 0):
        for result in run(jobs, LONG_TIMEOUT if is_long else TIMEOUT, together, logs):
            results.append(result)
            print(f"{len(results)} of {len(jobs)}: {result}", file=sys.stderr)
            if as_json:
                print(json.dumps(asdict(result)), flush=True)

    print(*table(results), sep="\n", file=sys.stderr if as_json else sys.stdout)
    return 0 if all(all(good) for good in measures(results).values()) else 1
