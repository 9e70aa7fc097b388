"""Types the commands of one sequence, and notes what a script could see."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from rdzv_launcher.proc.processes import is_alive
from tests.compat.everyday.stores import Store, reserve_port
from tests.compat.everyday.table import Sequence
from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import Job, Node

RUN_ID = "my-job"
TTL = 15
"""The default. With a shorter one, a busy machine would lose nodes."""
PATIENCE = 120

OLD_KEY, NEW_KEY = "a" * 64, "b" * 64
KEYS = {"no_key": ("", ""), "same_key": (OLD_KEY, OLD_KEY), "other_key": (OLD_KEY, NEW_KEY)}

COMMANDS = {
    "list": ("list", "--all", "--json"),
    "show": ("show", RUN_ID, "--json"),
    "history": ("history", RUN_ID, "--json"),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class User:
    sequence: Sequence
    forks: ForkServer
    rdzv: Path | None
    """The command; None with plain torch."""
    store: Store
    port: int
    folder: Path
    key: str = ""

    def play(self) -> dict[str, Any]:
        nodes = 1 if "one_node" in self.sequence else 2
        first = "first", nodes, "train.py --lr=0.1"
        then = {
            "same_command": ("next", nodes, "train.py --lr=0.1"),
            "other_arguments": ("next", nodes, "train.py --lr=0.2 --resume"),
            "other_program": ("next", nodes, "evaluate.py --lr=0.1"),
            "other_size": ("next", 3 - nodes, "train.py --lr=0.1"),
        }[self.sequence.then]
        before, after = (replace(self, key=key) for key in KEYS[self.sequence.key])
        if "suspended" in self.sequence:
            with reserve_port() as port:
                return suspend(before.started(*first, "success"), replace(after, port=port).started(*then, "success"))
        seen = before.run_job(*first, self.sequence.end)
        if "after_ttl" in self.sequence:
            time.sleep(TTL + 2)  # some stores round up
        return {"first": seen, "next": after.run_job(*then, "success")}

    @contextmanager
    def started(self, name: str, size: int, command: str, end: str) -> Iterator[Job]:
        """A job whose workers have all begun, or of which a launcher has exited."""
        program, *arguments = command.split()
        script = shutil.copy(Path(__file__).with_name("worker.py"), self.folder / program)
        with Job(folder=self.folder / name, backend="", endpoint="", nnodes=str(size), patience=PATIENCE) as job:
            job.fork_server, job.environment = self.forks, self.variables(end)
            nodes = [job.run(f"node{n}", [*self.torchrun(n, size), str(script), *arguments]) for n in range(size)]
            job.wait(lambda: all(node.lives() for node in nodes) or exits(nodes), "the workers")
            yield job

    def run_job(self, name: str, size: int, command: str, end: str) -> dict[str, Any]:
        is_visible = self.rdzv and not (size == 1 and "override" in self.sequence)
        with self.started(name, size, command, end) as job:
            nodes = [*job.nodes.values()]
            if exits(nodes):  # another node may wait for this one
                return {"start": f"exits with {exits(nodes)[0]}"}

            seen: dict[str, Any] = {"start": "runs"}
            if is_visible:
                seen["running"] = self.look("list", "show")
                job.wait(lambda: self.has_recorded(seen["running"]["show"]["json"]), "the round in the history")
                if "c10d" in self.sequence:  # this store ends with the job
                    seen["running"] |= self.look("history")
                elif end == "sigkill":
                    # The first sign of life comes after a second. Without one, the next job's history
                    # calls the killed job "failed" instead of "stopped".
                    job.wait(self.has_sign_of_life, "a sign of life in the history")
            self.end_job(job, end)
            seen["status"] = job.statuses()
            seen["workers"] = {node.name: self.workers_of(job, node) for node in nodes}
            if is_visible and "c10d" not in self.sequence:
                seen["ended"] = self.look(*self.settled_after(end))
            return seen

    def torchrun(self, rank: int, size: int) -> list[str]:
        restarts = 0 if "failure" in self.sequence else 3
        if "override" in self.sequence:
            where = [f"--node-rank={rank}", "--master-addr=127.0.0.1", f"--master-port={self.port}"]
        else:
            backend = self.store.backend if self.rdzv else "c10d"
            where = [f"--rdzv-backend={backend}", f"--rdzv-endpoint={self.store.endpoint}"]
        who = [f"--rdzv-id={RUN_ID}", f"--local-addr=127.0.0.{rank + 1}"]
        return ["torchrun", f"--nnodes={size}", f"--max-restarts={restarts}", *who, *where]

    @property
    def access(self) -> dict[str, str]:
        return self.store.variables | ({"RDZV_RUN_KEY": self.key} if self.key else {})

    def variables(self, end: str) -> dict[str, str]:
        """``closed_ttl`` is over long before the next job, or long after it. Plain torch reads none of these."""
        variables = {**self.access, "RDZV_CLOSED_TTL": "1s" if self.key == NEW_KEY else "1h"}
        # All sequences have the same run id. On the backend `folder`, one could take the lock file of another.
        variables["XDG_RUNTIME_DIR"] = str(self.folder)
        if end == "rdzv_close":
            variables |= {"RDZV_EXIT_TIMEOUT": "0", "RDZV_CLOSED_TTL": "1s" if "after_ttl" in self.sequence else "1h"}
        if "override" in self.sequence:  # one node needs a protection, or it keeps torch's rendezvous
            variables |= {"RDZV_OVERRIDE": self.store.override, "RDZV_HANG_TIMEOUT": "1h"}
        return variables

    def end_job(self, job: Job, end: str) -> None:
        match end:
            case "success" | "failure":
                (job.folder / "exit").write_text("0" if end == "success" else "3")
            case "rdzv_close":
                self.ask("close", RUN_ID, "--yes", **job.environment)
            case _:  # all launchers have the signal before one can react
                fatal = {"ctrl_c": signal.SIGINT, "sigterm": signal.SIGTERM, "sigkill": signal.SIGKILL}[end]
                for number in (signal.SIGSTOP, fatal, signal.SIGCONT):
                    for node in job.nodes.values():
                        node.signal(number)

    def workers_of(self, job: Job, node: Node) -> list[dict[str, str]]:
        """For each worker that has begun: its command, and the variables that its launcher has set."""
        inherited = {**os.environ, **job.environment}
        return [
            {name: value for name, value in given.items() if value != inherited.get(name) and "TEST_" not in name}
            | {"MASTER_PORT": "as typed" if given["MASTER_PORT"] == str(self.port) else "a free one"}
            for given in (line["given"] for line in node.progress("begun"))
        ]

    def has_recorded(self, shown: dict[str, Any]) -> bool:
        """Whether the history has the round of these nodes. They write it in the background."""
        if "etcd_v2" in self.sequence:  # it keeps none
            return True
        members = {node["node_id"] for node in shown["nodes"]}
        events = self.ask(*COMMANDS["history"])["json"] or []
        return {"round_decided", "round_completed"} <= {each["event"] for each in events if each["node_id"] in members}

    def has_sign_of_life(self) -> bool:
        if "etcd_v2" in self.sequence:  # it keeps no history
            return True
        script = Path(__file__).with_name("sign_of_life.py")
        command = [sys.executable, script, self.store.backend, self.store.endpoint, RUN_ID]
        return subprocess.run(command, env=os.environ | self.access, timeout=PATIENCE).returncode == 0

    def settled_after(self, end: str) -> list[str]:
        """The commands whose answers do not depend on timing."""
        if end == "sigkill":  # the nodes seem to live for up to a TTL
            return []
        if end in ("ctrl_c", "sigterm"):  # one node may record that the other has left
            return ["list", "show"]
        if end == "rdzv_close" and "after_ttl" in self.sequence:  # the run is about to expire
            return ["history"]
        return [*COMMANDS]

    def look(self, *commands: str) -> dict[str, Any]:
        return {name: self.ask(*COMMANDS[name]) for name in commands}

    def ask(self, *words: str, **variables: str) -> dict[str, Any]:
        """Run ``rdzv``. It does not try again, so its requests get much time."""
        log = self.folder / f"rdzv-{time.monotonic_ns()}-{words[0]}"
        where = f"--backend={self.store.backend}", f"--endpoint={self.store.endpoint}"
        variables |= {**os.environ, **self.access, "RDZV_READ_TIMEOUT": "60", "RDZV_CALL_TIMEOUT": "60"}
        status = self.forks.start([*words, *where], variables, log, script=self.rdzv).wait(PATIENCE)
        printed = re.search(r"^(\{|\[[\s\]{]).*", log.read_text(), re.MULTILINE | re.DOTALL)
        return {"status": status, "json": printed and json.JSONDecoder().raw_decode(printed[0])[0]}


def suspend(first: AbstractContextManager[Job], then: AbstractContextManager[Job]) -> dict[str, Any]:
    """Suspend a job until the next one runs. Note whose first workers are left a TTL after it has woken."""

    def works(job: Job) -> bool:
        return any(is_alive(line["pid"]) for node in job.nodes.values() for line in node.progress("begun")[:1])

    with first as old:
        assert works(old)
        for node in old.nodes.values():
            node.signal(signal.SIGSTOP)
        time.sleep(TTL + 2)
        with then as new:
            for node in old.nodes.values():
                node.signal(signal.SIGCONT)
            time.sleep(TTL)
            woken = ("none works", "the first works", "the next works", "both work")[works(old) + 2 * works(new)]
    return {"first": {"start": "runs"}, "woken": woken}


def exits(nodes: list[Node]) -> list[int]:
    return [status for node in nodes if (status := node.process.poll()) is not None]
