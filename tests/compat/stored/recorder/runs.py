"""Plays one job with a release's real launchers, and copies its store at two moments."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.compat.stored.stores import Store
from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import Job

HOSTS = {"node-a": "127.0.0.1", "node-b": "127.0.0.2", "node-c": "127.0.0.3"}
PATIENCE = 240

SETTLING_SECONDS = 6
"""Nodes write the history in the background, and no signal that it is complete exists in all releases."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recording:
    forks: ForkServer
    rdzv: Path
    """The release's command. In 0.1.0, this file does not exist."""
    can_drain: bool
    store: Store
    run_id: str
    folder: Path

    def play(self) -> dict[str, Any]:
        """Node b fails, and is then drained; the spare c takes its place. The job is copied, ends, and is copied again.

        The first copy is also what killed nodes leave behind.
        """
        self.folder.mkdir(parents=True)
        shutil.copy(Path(__file__).with_name("worker.py"), self.folder / "train.py")

        with Job(folder=self.folder, backend="", endpoint="", nnodes="2", patience=PATIENCE) as job:
            job.fork_server = self.forks
            self.start(job, "node-a")
            self.start(job, "node-b")
            self.wait_for(job, "node-a-0", "node-b-0")
            self.start(job, "node-c")
            time.sleep(SETTLING_SECONDS)

            (self.folder / "fail-node-b").touch()
            self.wait_for(job, "node-a-1", "node-b-1")
            time.sleep(SETTLING_SECONDS)

            if self.can_drain:
                status, printed = self.ask("drain", HOSTS["node-b"], "--reason=a bad fan", "--yes")
                assert status == 0, printed
                self.wait_for(job, "node-a-2", "node-c-0")
                job.statuses("node-b")
                time.sleep(SETTLING_SECONDS)
            running = self.take_sample(job)

            (self.folder / "end").touch()
            job.statuses()
            return {"running": running, "ended": self.take_sample(job)}

    @property
    def variables(self) -> dict[str, str]:
        options = {f"RDZV_{name.upper()}": value for name, value in self.store.options.items()}
        return options | {"XDG_RUNTIME_DIR": str(self.folder)}

    def start(self, job: Job, host: str) -> None:
        script = self.folder / "train.py"
        job.environment = self.variables | {"RECORDED_HOST": host}
        where = [f"--rdzv-backend={self.store.backend}", f"--rdzv-endpoint={self.store.endpoint}"]
        who = [f"--rdzv-id={self.run_id}", f"--local-addr={HOSTS[host]}"]

        # With a long TTL, a busy machine loses no node.
        settings = ["--nnodes=2", "--max-restarts=5", "--rdzv-conf=keep_alive_interval=30"]
        job.run(host, ["torchrun", *settings, *where, *who, str(script), str(self.folder)])

    def wait_for(self, job: Job, *lives: str) -> None:
        job.wait(lambda: all((self.folder / f"began-{life}").exists() for life in lives), f"the workers {lives}")

    def take_sample(self, job: Job) -> dict[str, Any]:
        printed = {command: self.ask_for_json(command) for command in ("show", "history") if self.rdzv.exists()}

        # A copy takes several reads, so no node may write meanwhile.
        alive = [node for node in job.nodes.values() if node.process.poll() is None]
        for node in alive:
            node.signal(signal.SIGSTOP)
        copy = self.store.copy()
        for node in alive:
            node.signal(signal.SIGCONT)
        return {"copy": copy, **printed}

    def ask_for_json(self, command: str) -> Any:
        """Return None if the release lacks the command, or if the store has nothing to show."""
        _, printed = self.ask(command, "--json")
        found = re.search(r"^(\{|\[[\s\]{]).*", printed, re.MULTILINE | re.DOTALL)
        return found and json.JSONDecoder().raw_decode(found[0])[0]

    def ask(self, command: str, *words: str) -> tuple[int, str]:
        log = self.folder / f"rdzv-{time.monotonic_ns()}-{command}"
        where = f"--backend={self.store.backend}", f"--endpoint={self.store.endpoint}"
        variables = os.environ | self.variables | {"RDZV_READ_TIMEOUT": "60", "RDZV_CALL_TIMEOUT": "60"}
        process = self.forks.start([command, self.run_id, *words, *where], variables, log, script=self.rdzv)
        return process.wait(PATIENCE), log.read_text()
