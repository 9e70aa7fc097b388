"""Whom do the launchers blame? Four training programs run healthy, with a bug, and with a fault on a random host.

    python -m benchmarks.hangs.verdicts [--programs ddp ...] [--scenarios hang "bad sample" ...] [--json]
    python -m benchmarks.hangs.verdicts --without-calls
    python -m benchmarks.hangs.verdicts --kinds [file-lock ...] [--long] [--json]
    python -m benchmarks.hangs.verdicts --add part1.json part2.json

Needs `make trainers`. Each job has four real launchers with one worker each, and runs to its end. The options are those
that the manual suggests, and no time in them is scaled. Only the programs' pauses are 90 s instead of 600 or
1800. Launchers and workers are forks of a process that has imported the libraries. The exit status is 1 if a healthy
job was disturbed, an innocent host was drained without need, or fewer than 9 of 10 guilty hosts were named.

With ``--without-calls`` the programs use nothing of rdzv-core, and ``hang_timeout`` replaces ``stall_timeout``. The
hang of the second round is then in its first step. In further healthy jobs, rank 0 works alone for five timeouts.

With ``--kinds``, small jobs hang in the ways that people report, or pause for three timeouts. They use
nothing of rdzv-core, and need `make hang-libraries`. Each hang runs with ``hang_timeout=10s`` alone, and also with
``stall_timeout=2m``; a healthy job has both. The exit status is 1 unless all hangs are reported, all of several
workers end with both timeouts, all without ``needs_limit`` end with ``hang_timeout`` alone, no innocent host is named,
and no healthy job restarts except in a silent wait.

A short timeout flatters, because one sign of work in it prevents the restart. So ``--long`` runs the hangs beside
wandb and psutil with ``hang_timeout=5m``, beside 1,000 idle processes.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

from rdzv_redis import RedisServer

from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import TRAINERS, Job
from tests.jobs.queries import history

FOLDER = Path(__file__).parents[1] / "support/verdict_programs"
PROGRAMS = {"ddp": "ddp", "fsdp2": "fsdp2", "lightning": "with_lightning", "transformers": "with_transformers"}
IMPORTS = {
    "ddp": ["torch.distributed.optim"],
    "fsdp2": ["torch.distributed.fsdp", "torch.distributed.checkpoint.state_dict"],
    "lightning": ["lightning"],
    "transformers": ["transformers.trainer"],
}
KINDS = {
    "healthy": ["plain", "uneven steps", "bound by loading", "long pauses", "long steps"],
    "pause": ["rank 0 saves", "rank 0 evaluates", "rank 0 prepares data", "asynchronous"],
    "bug": ["deadlock on rank 0", "error on rank 0", "error on all ranks", "bad sample"],
    "crash": ["exception", "signal", "error in loader"],
    "hang": ["hang in model", "hang in loader", "stopped"],
    "slow": ["slow model", "slow loader"],
}
KIND_OF = {scenario: kind for kind, scenarios in KINDS.items() for scenario in scenarios}
LONG = ("uneven steps", "bound by loading", "slow model", "slow loader")
"""These last longer than the three minutes after which a slow host is drained."""

HOSTS = [f"127.0.0.{number}" for number in range(1, 5)]
NNODES = "2:4"
"""Lets two hosts go, so that a second wrong drain shows."""
OPTIONS = {"stall_timeout": "auto", "drain_bad_nodes": True, "drain_stragglers": True, "leave_notice": "25s"}
HANG_TIMEOUT = 60
OPTIONS_WITHOUT_CALLS = {"hang_timeout": HANG_TIMEOUT, "drain_bad_nodes": True}
LIMIT = 840
"""Seconds after which a job counts as one that never ends."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """What became of one job."""

    program: str
    scenario: str
    seed: int
    guilty: str | None
    named: list[str]
    """The hosts that the history blames for a failure, a stall or slowness."""
    drained: list[str]
    rounds: int
    statuses: dict[str, int | None]
    ends_without_blame: bool
    """The last failure counts against no host."""
    seconds: int
    unnamed: int = 0
    """Stalls for which the history blames nobody."""

    @property
    def has_finished(self) -> bool:
        return all(status == 0 for host, status in self.statuses.items() if host not in self.drained)

    @property
    def innocent_drained(self) -> int:
        return len(set(self.drained) - {self.guilty})

    @property
    def did_harm(self) -> bool:
        """It takes one host to learn that a failure does not follow the host."""
        kind = KIND_OF[self.scenario]
        if kind in ("healthy", "pause"):
            return self.rounds != 1 or not self.has_finished
        return self.innocent_drained > (kind == "bug" and self.scenario != "error on all ranks")

    def __str__(self) -> str:
        return (
            f"{self.program}, {self.scenario}: {'HARM; ' * self.did_harm}guilty {self.guilty}, named {self.named}, "
            f"{self.unnamed} stalls unnamed, "
            f"drained {self.drained}, {self.rounds} rounds, statuses {[*self.statuses.values()]}, {self.seconds} s"
        )


class Trial:
    """One running job."""

    def __init__(
        self, program: str, scenario: str, seed: int, endpoint: str, forks: ForkServer, logs: Path, *, calls: bool
    ) -> None:
        self._about = program, scenario, seed
        self._began = time.monotonic()
        rng = random.Random(f"{program} {scenario} {seed}")
        self._host = rng.choice(HOSTS)
        folder = Path(tempfile.mkdtemp(prefix=f"{program}-{scenario.replace(' ', '-')}-", dir=logs))
        plan = {"scenario": scenario, "host": self._host, "hosts": len(HOSTS), "seed": rng.randrange(10**6)}
        plan |= {"epochs": 4, "steps": 27} if scenario in LONG else {"epochs": 3, "steps": 6}
        environment = {
            "VERDICTS_PLAN": json.dumps({**plan, "folder": str(folder), "calls": calls, "hang_timeout": HANG_TIMEOUT}),
            "PYTHONPATH": os.pathsep.join([str(FOLDER), str(TRAINERS)]),
            "GLOO_SOCKET_IFNAME": "lo",
            "PET_RUN_PATH": "1",
            "PET_START_METHOD": "fork",
        }
        worker = str(FOLDER / PROGRAMS[program])
        self.job = Job(folder=folder, backend="redis", endpoint=endpoint, nnodes=NNODES, worker=worker)
        self.job.fork_server, self.job.environment = forks, environment
        self.job.conf, self.job.max_restarts = OPTIONS if calls else OPTIONS_WITHOUT_CALLS, 100

    def start(self) -> None:
        for host in HOSTS:
            self.job.local_addr = host
            self.job.start(host)

    def result(self) -> Result | None:
        """None while the job runs."""
        job, seconds, (program, scenario, seed) = self.job, time.monotonic() - self._began, self._about
        statuses = {host: node.process.poll() for host, node in job.nodes.items()}
        if None in statuses.values() and seconds < LIMIT:
            return None
        events = history(job.endpoint, job.run_id, job.backend)
        (job.folder / "history.json").write_text(json.dumps(events, indent=1))

        def hosts_of(*names: str) -> list[str]:
            return sorted({event["host"] for event in events if event["event"] in names} - {""})

        failures = [event for event in events if event["event"] in ("node_failed", "round_stalled")]
        return Result(
            program=program,
            scenario=scenario,
            seed=seed,
            guilty=None if KIND_OF[scenario] in ("healthy", "pause", "bug") else self._host,
            named=hosts_of("node_failed", "round_stalled", "node_slow"),
            drained=hosts_of("host_drained"),
            rounds=max(event.get("round") or 0 for event in events),
            statuses=statuses,
            ends_without_blame=bool(failures) and not failures[-1]["host"],
            seconds=round(seconds),
            unnamed=sum(event["event"] == "round_stalled" and not event["host"] for event in events),
        )


def run(jobs: Sequence[tuple[str, str]], seed: int, together: int, logs: Path, *, calls: bool) -> Iterator[Result]:
    """Run the jobs, so many side by side. They begin one by one: a start takes more CPU time than all the rest."""
    modules = [module for program in dict(jobs) for module in IMPORTS[program]]
    waiting, running = list(jobs), []
    with RedisServer() as server, ForkServer(modules, [TRAINERS]) as forks, ExitStack() as stack:
        forks.warm_up()
        while waiting or running:
            if waiting and len(running) < together:
                running.append(Trial(*waiting.pop(0), seed, server.endpoint, forks, logs, calls=calls))
                stack.enter_context(running[-1].job)
                running[-1].start()
            time.sleep(4)
            for trial in running.copy():
                if result := trial.result():
                    running.remove(trial)
                    trial.job.clean_up()
                    yield result


def table(results: Sequence[Result]) -> Iterator[str]:
    """The lines of the tables in benchmarks/results.md."""
    yield (
        "| job | jobs | restarted | finished | failed, and blamed no host | guilty host named | and drained "
        "| innocent hosts named | and drained |"
    )
    yield "|---" * 9 + "|"
    for kind in KINDS:
        if own := [result for result in results if KIND_OF[result.scenario] == kind]:
            counts = [
                len(own),
                sum(result.rounds > 1 for result in own),
                sum(result.has_finished for result in own),
                sum(result.ends_without_blame and 70 in result.statuses.values() for result in own),
                sum(result.guilty in result.named for result in own) if own[0].guilty else "",
                sum(result.guilty in result.drained for result in own) if own[0].guilty else "",
                sum(len(set(result.named) - {result.guilty}) for result in own),
                sum(result.innocent_drained for result in own),
            ]
            yield f"| {kind} | {' | '.join(map(str, counts))} |"


def is_accepted(results: Sequence[Result]) -> bool:
    named = [result.guilty in result.named for result in results if result.guilty]
    return not any(result.did_harm for result in results) and 10 * sum(named) >= 9 * len(named)


@contextmanager
def folder_for(logs: Path | None) -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder:
        logs = (logs or Path(folder)).absolute()
        logs.mkdir(parents=True, exist_ok=True)
        yield logs


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=[*PROGRAMS])
    parser.add_argument("--scenarios", nargs="+", choices=[*KINDS, *KIND_OF], help="or their kinds")
    parser.add_argument("--without-calls", action="store_true", help="hang_timeout, and no call or callback")
    parser.add_argument("--kinds", nargs="*", metavar="KIND", help="hangs and pauses as people report them; or these")
    parser.add_argument("--long", action="store_true", help="with --kinds: 5m, beside 1,000 idle processes")
    parser.add_argument("--seed", type=int, default=0, help="chooses the hosts, and the steps of the faults")
    parser.add_argument("--together", type=int, default=6, help="jobs side by side; each takes 25 s of CPU time")
    parser.add_argument("--logs", type=Path, help="keep the logs and histories in this folder")
    parser.add_argument("--json", action="store_true", help="print a line for each job, as soon as it has ended")
    parser.add_argument("--add", nargs="+", type=Path, help="run nothing: add up these outputs of --json")
    given = parser.parse_args()
    if given.kinds is not None or given.long:
        from benchmarks.support.hang_kinds import measure  # it imports torch

        with folder_for(given.logs) as logs:
            return measure(given.kinds, max(1, given.together), logs, is_long=given.long, as_json=given.json)
    if given.add:
        results = [Result(**json.loads(line)) for path in given.add for line in path.read_text().splitlines()]
    else:
        if not TRAINERS.is_dir() and {"lightning", "transformers"} & {*given.programs}:
            parser.error("Lightning and Transformers are not installed. Run `make trainers`.")
        usual = ["healthy", "pause", "hang"] if given.without_calls else [kind for kind in KINDS if kind != "pause"]
        scenarios = [scenario for scenario, kind in KIND_OF.items() if {scenario, kind} & {*(given.scenarios or usual)}]
        scenarios.sort(
            key=lambda scenario: scenario not in (*KINDS["pause"], *KINDS["hang"], *LONG, "deadlock on rank 0")
        )
        jobs, results = [(program, scenario) for scenario in scenarios for program in given.programs], []
        with folder_for(given.logs) as logs:
            print(f"Running {len(jobs)} jobs of some minutes each, {given.together} side by side.", file=sys.stderr)
            for result in run(jobs, given.seed, max(1, given.together), logs, calls=not given.without_calls):
                results.append(result)
                print(f"{len(results)} of {len(jobs)}: {result}", file=sys.stderr)
                if given.json:
                    print(json.dumps(asdict(result)), flush=True)
    print(*table(results), sep="\n", file=sys.stderr if given.json else sys.stdout)
    return 0 if is_accepted(results) else 1


if __name__ == "__main__":
    sys.exit(main())
