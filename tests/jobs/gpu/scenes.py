"""What all cases share: where they can run, and the job in which they play."""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import CONF, MARK, Job, Node
from tests.jobs.queries import history

GOOD, BAD = "127.0.0.1", "127.0.0.2"
"""The hosts of rank 0, and of rank 1, which has the fault."""

TWO_GPUS, ONE_GPU, FAKE, STAND_IN = "two GPUs", "one shared GPU", "the fake library", "the stand-in"
"""What a case can run on. All but the last have torch's real NCCL backends."""

REAL_GPUS = (TWO_GPUS, ONE_GPU)
WITH_ARITHMETIC = (*REAL_GPUS, STAND_IN)
"""The fake library computes nothing."""

ROOT = Path(__file__).parents[3]

PATIENCE = 240.0
"""Seconds for each wait. NCCL's watchdog sleeps for a minute before it aborts."""

MOST_SECONDS = 900
"""For a whole command, such as a sweep or a drill."""

OPTIONS = {**CONF, "keep_alive_interval": 20, "placement": "natural"}
"""A busy machine loses no node, and Slurm's variables choose no ranks."""

_ERROR = re.compile(r"\w(Error|Exception)\b:|what\(\):|with exception:|Aborting process|Assertion .* failed|NCCL WARN")


class Scene:
    """One job. A case begins it, causes the fault, and looks at what follows."""

    def __init__(self, folder: Path, fork_server: ForkServer, *, on: str) -> None:
        stand_in = on == STAND_IN
        self.job = Job(
            folder=folder,
            backend="folder",
            endpoint=str(folder / "rdzv"),
            nnodes="1:2",
            worker="on_a_card",
            arguments=[f"--folder={folder}", *["--stand-in"] * stand_in],
            fork_server=fork_server,
            max_restarts=3,
            environment={"NCCL_SOCKET_IFNAME": "lo", "GLOO_SOCKET_IFNAME": "lo"},
            patience=PATIENCE,
        )
        if on == FAKE:  # the second spares the watchdog's minute
            self.job.environment |= {"RDZV_TEST_FAKE_GPU": str(folder), "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "500"}
        if on == ONE_GPU:
            self.job.environment |= {"RDZV_TEST_SHARED_GPU": "1"}
        self.on = on
        self.is_stand_in = stand_in
        self.hard_limit = 90 if on in REAL_GPUS else 40
        """For ``stall_timeout``. The workers' start counts against it too."""
        self.fault_at: float | None = None
        self.seconds: float | None = None
        """From the fault until the job trains again, or has ended. Without a fault: how long it was watched."""

    def begin(self, *arguments: str, **options: object) -> tuple[Node, Node]:
        """Start both nodes with these arguments for their workers, and wait until they train."""
        self.job.conf = {**OPTIONS, **options}
        for card, host in enumerate((GOOD, BAD)):
            self.job.local_addr = host
            self.job.start(host, f"--card={card}", *arguments)
        good, bad = self.job.nodes.values()
        self.wait(lambda: good.progress("step") and bad.progress("step"), "the first steps", good, bad)
        return good, bad

    def run(self, name: str, command: Sequence[str | Path], **environment: str) -> subprocess.CompletedProcess[str]:
        """Run a command in the scene's folder until it ends. Its logs there begin with ``name``."""
        folder = self.job.folder
        folder.mkdir(parents=True, exist_ok=True)
        variables = {**os.environ, **self.job.environment, MARK: self.job.mark, "OMP_NUM_THREADS": "1", **environment}

        output, errors = folder / f"{name}-stdout.log", folder / f"{name}-stderr.log"
        with output.open("w") as stdout, errors.open("w") as stderr:
            status = subprocess.call(
                command, cwd=folder, env=variables, stdout=stdout, stderr=stderr, timeout=MOST_SECONDS
            )
        return subprocess.CompletedProcess(command, status, output.read_text(), errors.read_text())

    def wait(self, condition: Callable[[], object], what: str, *needed: Node) -> None:
        """Wait for something, but no longer than the ``needed`` launchers run."""
        self.job.wait(lambda: condition() or any(node.process.poll() is not None for node in needed), what)
        assert condition(), f"a launcher ended before {what}"

    def cause_fault(self) -> None:
        self.fault_at = time.monotonic()
        (self.job.folder / "fault").touch()

    def hang_loader(self) -> None:
        bad = self.job.nodes[BAD]
        self.cause_fault()
        self.wait(lambda: bad.progress("sleeps"), "the loader's sleep", bad)

    def await_training(self) -> str:
        """Wait until rank 0 trains again, and say in which round and with how many nodes."""
        good = self.job.nodes[GOOD]
        self.wait(lambda: any(line["life"] for line in good.progress("step")), "a step after the fault", good)
        step = next(line for line in good.progress("step") if line["life"])
        self.seconds = step["at"] - self.fault_at
        begun = good.progress("begun")[step["life"]]
        return f"round {begun['round']} trains on {begun['world']} of 2"

    def await_verdict(self) -> tuple[str, str]:
        """Return whom the leader has blamed for round 1, and its reason."""

        def verdicts() -> list[tuple[str, str]]:
            events = history(self.job.endpoint, self.job.run_id, self.job.backend)
            found = [event for event in events if event["event"] in ("node_failed", "round_stalled")]
            return [(event["host"] or "nobody", event["reason"]) for event in found]

        self.wait(verdicts, "a verdict")
        return verdicts()[0]

    @property
    def backend(self) -> str:
        """The name of the NCCL backend that the workers have got; empty if none has said."""
        path = self.job.folder / "backend"
        return path.read_text() if path.exists() else ""

    def error_lines(self) -> list[str]:
        """Return the errors that the workers and their libraries have printed, each once."""
        logs = [node.log() for node in self.job.nodes.values()]
        logs += [path.read_text() for path in sorted(self.job.folder.glob("*.log"))]
        lines = (line.strip() for log in logs for line in log.splitlines())
        return list(dict.fromkeys(line for line in lines if _ERROR.search(line) and not line.startswith("[rdzv]")))


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """It is right if what ``play`` has seen begins with what is ``expected``. Details may follow."""

    name: str
    expected: str
    play: Callable[[Scene], str]
    runs_on: tuple[str, ...] = (*REAL_GPUS, FAKE, STAND_IN)
    stand_in: str = ""
    """What the stand-in replaces in this case, besides the GPU and NCCL. The table shows it."""
