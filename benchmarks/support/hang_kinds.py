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
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import psutil
from rdzv_redis import RedisServer

from benchmarks.support.verdict_programs import standstills
from benchmarks.support.verdict_programs.standstills import KINDS
from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import TRAINERS, Job
from tests.jobs.looking import history

LIBRARIES = [TRAINERS.with_name("hangs"), TRAINERS.with_name("programs"), TRAINERS]
IMPORTS = ["torch.distributed.checkpoint", "torch.distributed.pipelining"]
HOSTS = ["127.0.0.1", "127.0.0.2"]

TIMEOUT, PAUSE, STALL = 10, 3, 12
"""``hang_timeout`` in seconds. A healthy pause and ``stall_timeout`` are so many times as long, as 1h is to 5m."""

START, GRACE = 120, 60
"""Seconds for a job to import its libraries, and to end after a verdict."""

REPORT = re.compile(r"\[rdzv\] (.{19}).* (?:is delayed|has stalled \(a hang\)): (?:rank \d+ on (\S+) has kept)?(.*)")
"""The time of a line in the log, the host that it says the others wait for, and the rest."""

LONG_TIMEOUT, IDLE_PROCESSES = 300, 1000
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
        self.job, self._kind, self._timeout, self._has_both = job, kind, timeout, has_both
        self._began = time.time()
        self._suspended: list[psutil.Process] | None = None
        plan = {"kind": kind, "folder": str(job.folder), "pause": PAUSE * timeout, "port": port}
        plan["limit"] = STALL * timeout
        job.conf = {"hang_timeout": timeout} | ({"stall_timeout": STALL * timeout} if has_both else {})
        job.worker, job.max_restarts = standstills.__file__.removesuffix(".py"), 1
        job.environment = {
            "VERDICTS_PLAN": json.dumps(plan),
            "PYTHONPATH": os.pathsep.join(map(str, LIBRARIES)),
            "GLOO_SOCKET_IFNAME": "lo",
            "HF_HUB_OFFLINE": "1",
            "TORCHINDUCTOR_CACHE_DIR": str(job.folder / "inductor"),
            "WANDB_MODE": "offline",
            "WANDB_ERROR_REPORTING": "false",
            **{f"WANDB_{name}_DIR": str(job.folder) for name in ("CACHE", "CONFIG", "DATA")},
            **({} if KINDS[kind].is_fresh else {"PET_RUN_PATH": "1", "PET_START_METHOD": "fork"}),
        }

    def start(self) -> None:
        for host in HOSTS[: KINDS[self._kind].workers]:
            self.job.local_addr = host
            self.job.start(host)

    def result(self) -> Result | None:
        """None while the job runs."""
        job, mark = self.job, self.job.folder / "stands-still"
        since = mark.stat().st_mtime if mark.exists() else None
        if since and self._kind == "job-is-suspended":
            self._suspend(since)
        statuses = [node.process.poll() for node in job.nodes.values()]
        log = "".join(node.log() for node in job.nodes.values())
        grace = GRACE if since is None or not KINDS[self._kind].hangs or "has stalled" in log else 0
        limit = (STALL * self._has_both + PAUSE) * self._timeout + grace
        if None in statuses and time.time() < (since or self._began + START) + limit:
            return None
        events = history(job.endpoint, job.run_id, job.backend)
        (job.folder / "history.json").write_text(json.dumps(events, indent=1))
        stalls = [event for event in events if event["event"] == "round_stalled"]
        reports = sorted(line for line in REPORT.findall(log) if since and time_of(line[0]) > since)
        blamed = {event["host"] for event in events if event["event"] in ("round_stalled", "node_failed")}
        blamed |= {host for _, host, _ in reports}
        late = job.folder / f"rank-{KINDS[self._kind].late}"
        return Result(
            kind=self._kind,
            has_both=self._has_both,
            reported=bool(reports),
            restarted=any((event.get("round") or 0) > 1 for event in events),
            finished=set(statuses) == {0},
            seconds=round(time_of(stalls[0]["at"]) - since) if stalls and since else None,
            named=sorted({event["host"] for event in stalls} - {""}),
            innocent=sorted(blamed - {"", late.read_text() if late.exists() else ""}),
            reason=reports[-1][2].strip() if reports else "",
        )

    def _suspend(self, since: float) -> None:
        number = signal.SIGCONT if time.time() > since + PAUSE * self._timeout else None
        if self._suspended is None:
            self._suspended, number = list(self.job.processes()), signal.SIGSTOP
        for process in self._suspended if number else ():
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)


def time_of(text: str) -> float:
    """The history has UTC, and a log has local time."""
    return datetime.fromisoformat(text.replace(" UTC", "+00:00")).timestamp()


class Server(BaseHTTPRequestHandler):
    """What the programs send their requests to."""

    def do_GET(self) -> None:
        what, _, seconds = self.path[1:].partition("/")
        time.sleep(float(seconds) if what == "after" else 0)
        self.send_response(503 if what == "unavailable" else 200)
        self.end_headers()
        for _ in range(5 * int(seconds) if what == "download" else 0):
            self.wfile.write(bytes(16 * 1024))
            time.sleep(0.2)

    def do_POST(self) -> None:
        """Read a megabyte in each second."""
        for _ in range(int(self.headers["Content-Length"]) // 2**18):
            self.rfile.read(2**18)
            time.sleep(0.25)
        self.do_GET()

    def handle(self) -> None:
        with suppress(ConnectionError):  # a restart has ended the worker
            super().handle()

    def log_message(self, *_: object) -> None:
        pass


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
    waiting, running = list(jobs), []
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

    def end(own: list[Result], *, has_both: bool) -> str:
        return "".join(f"{r.seconds} s" if r.has_ended else "no" for r in own if r.has_both == has_both)

    yield "| hang | reported | ended by `hang_timeout` alone | with both timeouts | named |"
    yield "|---" * 5 + "|"
    for name, kind in KINDS.items():
        if kind.hangs and (own := [result for result in results if result.kind == name]):
            reported = "yes" if all(result.reported for result in own) else "NO"
            named = "the late host" if any(result.named for result in own) else "nobody"
            named = "AN INNOCENT HOST" if any(result.innocent for result in own) else named
            yield f"| {name} | {reported} | {end(own, has_both=False)} | {end(own, has_both=True)} | {named} |"
    yield from ("", "| healthy job | restarted | finished | innocent hosts named |", "|---" * 4 + "|")
    for result in sorted(results, key=lambda result: [*KINDS].index(result.kind)):
        if not (kind := KINDS[result.kind]).hangs:
            restarted = ("yes, a silent wait" if kind.is_silent else "YES") if result.restarted else "no"
            yield f"| {result.kind} | {restarted} | {'yes' if result.finished else 'NO'} | {len(result.innocent)} |"
    yield ""
    for what, good in measures(results).items():
        yield f"{what}: {sum(good)} of {len(good)}"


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
    jobs = [] if is_long else [(name, True) for name in names]
    jobs += [(name, False) for name in names if is_long or KINDS[name].hangs]
    results = []
    with idle_processes(IDLE_PROCESSES * is_long):
        for result in run(jobs, LONG_TIMEOUT if is_long else TIMEOUT, together, logs):
            results.append(result)
            print(f"{len(results)} of {len(jobs)}: {result}", file=sys.stderr)
            if as_json:
                print(json.dumps(asdict(result)), flush=True)
    print(*table(results), sep="\n", file=sys.stderr if as_json else sys.stdout)
    return 0 if all(all(good) for good in measures(results).values()) else 1
