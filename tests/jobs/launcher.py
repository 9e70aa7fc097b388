"""Real torchrun launchers as processes: started, waited for, hit with signals, and always cleaned up.

A :class:`Job` is one run of a program on several *nodes*, each a launcher in a session of its own on this machine.
Workers write what they do to a progress file per worker; tests wait on those lines, with a deadline and never by
sleeping for a guessed time.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil

from scripts.patience import Wait
from tests.jobs import milestones
from tests.jobs.fork_server import HOST, Fork, ForkServer, begin_like_a_command, move_to

WORKERS = Path(__file__).parent / "workers"
TRAINERS = Path(__file__).parents[2] / "build" / os.environ.get("RDZV_TEST_TRAINERS", "trainers")
"""Where `make trainers` installs Lightning and Transformers."""

MARK = "RDZV_TEST_JOB"
"""An environment variable that every process of a job carries, orphans too; how they are found."""

NEED_TORCH = frozenset({"all_reduce", "resume", "stock", "trainer"})
"""The programs in ``workers/`` that import torch."""

LEAK_REPORT = re.compile(r"^nanobind: leaked.*?refleaks.html\n?", re.MULTILINE | re.DOTALL)
"""What triton, in CUDA builds of torch, prints at the end of a fork, because the fork server freezes its objects."""

TTL = 3
CONF = {"keep_alive_interval": 1, "last_call_timeout": 60, "scale_up_delay": 0, "closed_ttl": 2}
"""Options that shorten what a test waits for; the first round waits for the slowest to start."""

FEWER_AT_FIRST = {**CONF, "last_call_timeout": 2}
"""For jobs that begin with fewer nodes than they may have, or whose store forgets who was in the last round."""

PATIENCE = 60.0
"""Seconds without progress after which a test gives up what it waits for. ``milestones.py`` says what progress is."""

Progress = Mapping[str, Any]


def python_path(folder: Path) -> str:
    """Add ``folder`` to the ``PYTHONPATH`` of the tests. Under `make test-torch`, that has torch."""
    return os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(folder)]))


def run_torchrun(arguments: Sequence[str], environment: Mapping[str, str], log: Path) -> subprocess.Popen[bytes]:
    """Start the command ``torchrun``, as from a shell."""
    ours = Path(sys.executable).with_name("torchrun")  # missing if only `make test-torch` has installed torch
    return run_command([str(ours) if ours.exists() else "torchrun", *arguments], environment, log)


def run_command(command: Sequence[str], environment: Mapping[str, str], log: Path) -> subprocess.Popen[bytes]:
    """Start a command in a session of its own, and on the test host that its environment names."""

    def begin() -> None:
        if HOST in environment:
            move_to(environment[HOST])
        begin_like_a_command()

    with log.open("wb") as output:
        return subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
            preexec_fn=begin,
            env=environment,
        )


def wait_for_exit(launcher: subprocess.Popen[bytes] | Fork, log: Path, patience: float = PATIENCE) -> int:
    """Return the exit status of a launcher that is no node of a :class:`Job`."""
    wait = milestones.begin_wait(patience, log)
    while (status := launcher.poll()) is None:
        assert not wait.is_over(), f"waited {wait.describe()} for the launcher's end, in vain.\n{log.read_text()}"
        time.sleep(0.02)
    return status


@dataclass(slots=True, kw_only=True)
class Node:
    """One launcher and its workers."""

    name: str
    folder: Path
    process: subprocess.Popen[bytes] | Fork

    def log(self) -> str:
        """What the launcher and its workers have printed so far."""
        return LEAK_REPORT.sub("", (self.folder / "log").read_text(errors="replace"))

    def progress(self, event: str | None = None) -> list[Progress]:
        """What the workers of this node have written so far, oldest first; only ``event`` if given."""
        lines = [
            json.loads(line)
            for path in sorted(self.folder.glob("*.jsonl"))
            for line in path.read_text().splitlines(keepends=True)
            if line.endswith("\n")
        ]
        found = [line for line in lines if event is None or line["event"] == event]
        return sorted(found, key=lambda line: line["at"])

    def lives(self) -> int:
        """How many times a worker of this node has begun."""
        return len(self.progress("begun"))

    def worker_pids(self) -> list[int]:
        """The workers that have begun and are there now."""
        pids = {line["pid"] for line in self.progress("begun")}
        return [pid for pid in pids if not _is_gone(pid)]

    def signal(self, number: int) -> None:
        """Send a signal to the launcher alone."""
        self.process.send_signal(number)

    def kill(self) -> None:
        """Kill launcher and workers at once, as a machine dies."""
        pids = [self.process.pid, *self.worker_pids()]
        for pid in pids:
            _kill_group(pid)
        self.process.wait(timeout=30)


@dataclass(slots=True, kw_only=True)
class Job:
    """One run on several nodes; use as a context manager.

    Attributes:
        folder: Where logs and progress go, a folder per node.
        backend: ``--rdzv-backend``.
        endpoint: ``--rdzv-endpoint``.
        nnodes: ``--nnodes``, as ``"2"`` or ``"2:4"``.
        worker: The program in ``workers/`` that the nodes run, without ``.py``.
        arguments: Its arguments, on every node.
        fork_server: Starts the launchers; without it each is the command ``torchrun``, and takes seconds to begin.
        conf: ``--rdzv-conf``, times in seconds.
        local_addr: ``--local-addr``; None to leave it out.
        environment: Added to every node's environment.
        patience: Seconds without progress after which a wait is given up; None for :data:`PATIENCE`.
        mark: The value of :data:`MARK`. The run id would not do: two tests may use a default id at the same time.
    """

    folder: Path
    backend: str
    endpoint: str
    nnodes: str
    worker: str = "all_reduce"
    arguments: Sequence[str] = ()
    fork_server: ForkServer | None = None
    run_id: str = field(default_factory=lambda: f"test-{uuid.uuid4().hex[:8]}")
    workers_per_node: int = 1
    max_restarts: int = 0
    conf: Mapping[str, object] = field(default_factory=CONF.copy)
    local_addr: str | None = "127.0.0.1"
    environment: Mapping[str, str] = field(default_factory=dict)
    patience: float | None = None
    mark: str = field(default_factory=lambda: uuid.uuid4().hex)
    nodes: dict[str, Node] = field(default_factory=dict)

    def __enter__(self) -> Job:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.clean_up()

    def start(self, name: str, *arguments: str, **environment: str) -> Node:
        """Start a launcher as node ``name``; ``arguments`` go to its workers after those of the job."""
        options = [
            f"--nnodes={self.nnodes}",
            f"--nproc-per-node={self.workers_per_node}",
            f"--max-restarts={self.max_restarts}",
            f"--rdzv-backend={self.backend}",
            f"--rdzv-endpoint={self.endpoint}",
            f"--rdzv-id={self.run_id}",
        ]
        if self.local_addr is not None:
            options.append(f"--local-addr={self.local_addr}")
        if self.conf:
            options.append("--rdzv-conf=" + ",".join(f"{key}={value}" for key, value in self.conf.items()))
        if self.worker in NEED_TORCH:
            options += ["--run-path", "--start-method=fork"]  # a fork of the launcher has torch already
        options += [str(WORKERS / f"{self.worker}.py"), *self.arguments, *arguments]
        return self.run(name, ["torchrun", *options], **environment)

    def run(self, name: str, command: Sequence[str], **environment: str) -> Node:
        """Start node ``name`` with a whole command: of ``torchrun``, or of another launcher."""
        if name in self.nodes:
            raise ValueError(f"node {name!r} was started before; names tell nodes apart")
        folder = self.folder / name
        folder.mkdir(parents=True)
        milestones.watch(folder)
        variables = {
            **os.environ,
            "OMP_NUM_THREADS": "1",
            # A TCPStore asks DNS for the peer's name at every connect; an answer that is lost costs 5 s.
            "RES_OPTIONS": "timeout:1 attempts:1",
            "RDZV_TEST_NODE": name,
            "RDZV_TEST_PROGRESS": str(folder),
            MARK: self.mark,
            **self.environment,
            **environment,
        }
        if command[0] == "torchrun":
            start = run_torchrun if self.fork_server is None else self.fork_server.start
            process = start(command[1:], variables, folder / "log")
        else:
            process = run_command(command, variables, folder / "log")
        node = self.nodes[name] = Node(name=name, folder=folder, process=process)
        return node

    def wait(self, condition: Callable[[], object], what: str, *, fixed: bool = False) -> None:
        """Wait until ``condition`` holds; fail after ``patience`` with ``what`` and the nodes' stories.

        The patience counts from the job's last progress. If the time itself is the check, ``fixed`` counts from now.
        """

        def find_progress() -> float | None:
            return None if fixed else milestones.find_last(node.folder for node in self.nodes.values())

        wait = Wait(self.patience or PATIENCE, find_progress)
        while not condition():
            if wait.is_over():
                raise AssertionError(f"waited {wait.describe()} for {what}, in vain.\n{self.story()}")
            time.sleep(0.02)

    def let_pass(self, seconds: float) -> None:
        """Wait where nothing may happen; the test then looks that nothing has."""
        until = time.monotonic() + seconds
        self.wait(lambda: time.monotonic() > until, f"{seconds} s")

    def statuses(self, *names: str) -> dict[str, int]:
        """Wait until these launchers have ended, or all; exit statuses by node, or minus the signal that ended it."""
        processes = {name: self.nodes[name].process for name in names or self.nodes}
        self.wait(lambda: all(p.poll() is not None for p in processes.values()), f"the end of {', '.join(processes)}")
        return {name: process.returncode for name, process in processes.items()}

    def expect_to_end_well(self, *names: str) -> None:
        """Wait until these launchers have ended, or all, and look that each ended with status 0."""
        statuses = self.statuses(*names)
        assert not any(statuses.values()), self.story()

    def story(self) -> str:
        """How each node is and what it said last, for a failure's message."""
        parts = []
        for node in self.nodes.values():
            status = node.process.poll()
            parts.append(f"--- node {node.name}: {'runs' if status is None else f'ended with {status}'}")
            parts += [f"    {line}" for line in node.progress()[-5:]]
            parts += [f"    | {line}" for line in node.log().splitlines()[-15:]]
        return "\n".join(parts)

    def processes(self) -> Iterator[psutil.Process]:
        """Every process of this job that is there now, orphaned workers too.

        A fork is known by its session: the system shows the environment that its program was started with.
        """
        sessions = {node.process.pid for node in self.nodes.values()}
        for process in psutil.process_iter():
            with suppress(psutil.Error, ProcessLookupError):  # gone meanwhile, or not ours to read
                is_ours = os.getsid(process.pid) in sessions or process.environ().get(MARK) == self.mark
                if is_ours and not _is_gone(process.pid):
                    yield process

    def clean_up(self) -> None:
        """Kill all that is left of the job. Idempotent."""
        for node in self.nodes.values():
            if node.process.poll() is None:
                _kill_group(node.process.pid)
                node.process.wait(timeout=30)
        deadline = time.monotonic() + 30
        while left := list(self.processes()):
            for process in left:
                _kill_group(process.pid)
            if time.monotonic() > deadline:
                raise AssertionError(f"processes that do not die: {left}")
            time.sleep(0.02)


def _is_gone(pid: int) -> bool:
    """Whether a process was reaped, or only waits for process 1 to do so. In a container, that may never happen."""
    try:
        process = psutil.Process(pid)
        # The main thread already is a zombie while other threads still hold the files of the process.
        has_ended = process.status() == psutil.STATUS_ZOMBIE and process.num_threads() == 1
        return has_ended and process.ppid() == 1
    except psutil.NoSuchProcess:
        return True


def _kill_group(pid: int) -> None:
    """Kill a process, and its group if it leads one; none of it need be there any more."""
    for kill in (os.killpg, os.kill):
        with suppress(ProcessLookupError):
            kill(pid, signal.SIGKILL)


MakeJob = Callable[..., Job]
"""Makes a :class:`Job` over one store from ``nnodes`` and settings of the job."""
