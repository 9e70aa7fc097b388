"""The cases of ``make test-gpu``. Most are a job of two launchers with one card each, which meet in a folder."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tests.jobs.fork_server import ForkServer
from tests.jobs.launcher import CONF, Job, Node
from tests.jobs.looking import history

GOOD, BAD = "127.0.0.1", "127.0.0.2"
"""The hosts of rank 0, and of rank 1, which has the fault."""

PATIENCE = 240.0
"""Seconds for each wait. NCCL's watchdog sleeps for a minute before it aborts."""

_OPTIONS = {**CONF, "keep_alive_interval": 20, "placement": "natural"}
"""A busy machine loses no node, and Slurm's variables choose no ranks."""

_ERROR = re.compile(r"\w(Error|Exception)\b:|what\(\):|with exception:|Aborting process|Assertion .* failed|NCCL WARN")


class Scene:
    """One job. A case begins it, causes the fault, and looks at what follows."""

    def __init__(self, folder: Path, fork_server: ForkServer, *, stand_in: bool) -> None:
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
        self.is_stand_in = stand_in
        self.fault_at: float | None = None
        self.seconds: float | None = None
        """From the fault until the job trains again, or has ended. Without a fault: how long it was watched."""

    def begin(self, *arguments: str, **options: object) -> tuple[Node, Node]:
        """Start both nodes with these arguments for their workers, and wait until they train."""
        self.job.conf = {**_OPTIONS, **options}
        for card, host in enumerate((GOOD, BAD)):
            self.job.local_addr = host
            self.job.start(host, f"--card={card}", *arguments)
        good, bad = self.job.nodes.values()
        self.wait(lambda: good.progress("step") and bad.progress("step"), "the first steps", good, bad)
        return good, bad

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

    def error_lines(self) -> list[str]:
        """Return the errors that the workers and their libraries have printed, each once."""
        lines = (line.strip() for node in self.job.nodes.values() for line in node.log().splitlines())
        return list(dict.fromkeys(line for line in lines if _ERROR.search(line) and not line.startswith("[rdzv]")))


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """It is right if what ``play`` has seen begins with what is ``expected``. Details may follow."""

    name: str
    expected: str
    play: Callable[[Scene], str]


def _kill(scene: Scene, *arguments: str) -> str:
    good, bad = scene.begin("--fault=loader", "--plain", *arguments)
    scene.hang_loader()  # so that rank 0 waits in a collective
    scene.fault_at = time.monotonic()
    bad.kill()
    training = scene.await_training()
    killed = re.search(r"have not ended (\S+) s after SIGTERM", good.log())
    delay = "at most 2" if killed is None or float(killed[1]) <= 2 else killed[1]
    if "Unable to shutdown process" in good.log():
        delay = "torch's 30"
    return f"{training}; the old worker got {delay} s; " + ("SIGKILL ended it" if killed else "it needed no SIGKILL")


def _crash(scene: Scene) -> str:
    _, bad = scene.begin("--fault=loader", "--plain", "--large")
    scene.hang_loader()  # its process holds the card's files, and does not notice the crash
    scene.fault_at = time.monotonic()
    os.kill(bad.progress("begun")[0]["pid"], signal.SIGABRT)
    training = scene.await_training()
    return f"{training}; the memory was " + ("taken" if "OutOfMemoryError" in bad.log() else "free")


def _blame(scene: Scene, *arguments: str, **options: object) -> str:
    scene.begin(*arguments, max_node_failures=1, **options)
    scene.cause_fault()
    training = scene.await_training()
    host, reason = scene.await_verdict()
    return f"{training}; {host} is blamed; {reason}"


def _uncounted_hang(scene: Scene, use: str, warning: str) -> str:
    good, _ = scene.begin("--fault=sleep", "--plain", f"--nccl={use}", hang_timeout=3, stall_timeout=90)
    scene.cause_fault()
    training = scene.await_training()
    host, reason = scene.await_verdict()
    blame = f"{GOOD} is blamed" if host == GOOD else f"{GOOD} is not blamed"
    option = "stall_timeout" if "the limit of stall_timeout" in good.log() else "hang_timeout"
    return f"{training}; {_warned(good, warning)}; {blame}; {option} has ended the hang; {reason}"


def _blocking_wait(scene: Scene) -> str:
    scene.job.environment = {**scene.job.environment, "TORCH_NCCL_BLOCKING_WAIT": "1"}
    return _uncounted_hang(scene, "blocking", "has TORCH_NCCL_BLOCKING_WAIT=1")


def _graph(scene: Scene) -> str:
    limit = 10 if scene.is_stand_in else 60  # the workers' start counts against it too
    good, _ = scene.begin("--plain", "--nccl=graph", hang_timeout=3, stall_timeout=limit)
    lives, began = good.lives(), time.monotonic()

    def replayed_seconds() -> float:
        return float(good.progress("step")[-1]["at"] - began)

    # A launcher needs some seconds after the limit to stop its workers.
    scene.wait(lambda: good.lives() > lives or replayed_seconds() > limit + 4, "the end of the replays", good)
    scene.seconds = time.monotonic() - began
    return f"{good.lives() - lives} restarts; {_warned(good, 'replays CUDA graphs')}"


def _warned(node: Node, text: str) -> str:
    return "the launcher has warned" if text in node.log() else "no warning"


def _notice(scene: Scene) -> str:
    good, bad = scene.begin(leave_notice=120)
    scene.wait(lambda: "SIGTERM gives the workers" in bad.log(), "the launcher's first look", bad)
    scene.fault_at = time.monotonic()
    bad.signal(signal.SIGTERM)
    training = scene.await_training()
    steps = [line["step"] for line in good.progress("step")]
    savers = sum("have saved their work" in node.log() for node in (good, bad))
    return f"{training}; {savers} nodes have saved; {len(steps) - len(set(steps))} steps ran twice"


def _last_save(scene: Scene) -> str:
    scene.job.nnodes, scene.job.max_restarts = "2", 0
    good, _ = scene.begin("--fault=save", "--plain")
    scene.cause_fault()
    statuses = scene.job.statuses()
    scene.seconds = time.monotonic() - (scene.fault_at or 0.0)
    save = "is complete" if good.progress("saved") else "was cut"
    return f"rank 0's save {save}; the launchers exit with {statuses[GOOD]} and {statuses[BAD]}"


def _warm(scene: Scene) -> str:
    nodes = scene.begin("--fault=exit", warm_workers="true")
    scene.wait(lambda: all("local rank 0 is ready" in node.log() for node in nodes), "the standbys", *nodes)
    standbys = [process.pid for process in scene.job.processes() if process.name() == "rdzv-standby"]
    devices = sum(path.startswith("/dev/nvidia") for pid in standbys for path in _open_files(pid))
    scene.cause_fault()
    training = scene.await_training()
    warm = sum("Local rank 0 starts warm" in node.log() for node in nodes)
    return f"{training}; {warm} workers start warm; {len(standbys)} standbys had {devices} files of a GPU open"


def _drill(scene: Scene) -> str:
    recipe, folder = Path(__file__).parents[3] / "examples" / "recipes" / "ddp.py", scene.job.folder
    drill = [Path(sys.executable).with_name("rdzv"), "drill", "--kill-at=14", f"--timeout={PATIENCE}", "--json", "--"]
    job = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "--max-restarts=3"]
    variables = {**scene.job.environment, "TMPDIR": str(folder), "RES_OPTIONS": "timeout:1 attempts:1"}
    if scene.is_stand_in:
        variables["CUDA_VISIBLE_DEVICES"] = ""
    folder.mkdir(parents=True, exist_ok=True)
    done = subprocess.run([*drill, *job, recipe], cwd=folder, env=os.environ | variables, capture_output=True)
    found = json.loads(done.stdout)
    if found["verdict"] != "right":
        return f"{found['verdict']}: {found['reason']}"
    scene.seconds = found["cost"]["seconds_to_first_step"]
    return f"the recipe resumes correctly after step {found['cost']['resumed_after']}"


def _open_files(pid: int) -> list[str]:
    found = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            found.append(os.readlink(link))
    return found


_ALONE, _BOTH = "round 2 trains on 1 of 2", "round 2 trains on 2 of 2"

CASES = (
    Case(name="kill", expected=f"{_ALONE}; the old worker got at most 2 s", play=_kill),
    Case(
        name="kill-with-handler",
        expected=f"{_ALONE}; the old worker got at most 2 s",
        play=lambda scene: _kill(scene, "--handler"),
    ),
    Case(name="memory-after-crash", expected=f"{_BOTH}; the memory was free", play=_crash),
    Case(
        name="device-side-assert",
        expected=f"{_BOTH}; nobody is blamed; the workers on {BAD} failed with an error of the program",
        play=lambda scene: _blame(scene, "--fault=assert"),
    ),
    Case(
        name="out-of-memory",
        expected=f"{_BOTH}; nobody is blamed; the workers on {BAD} ran out of memory",
        play=lambda scene: _blame(scene, "--fault=memory"),
    ),
    Case(
        name="sleeping-loader",
        expected=f"{_ALONE}; {BAD} is blamed",
        play=lambda scene: _blame(scene, "--fault=loader", "--plain", hang_timeout=5),
    ),
    Case(
        name="nccl-timeout",
        expected=f"{_BOTH}; nobody is blamed; the workers on {GOOD} lost a peer",
        play=lambda scene: _blame(scene, "--fault=timeout", "--plain"),
    ),
    Case(
        name="wait-with-gil",
        expected=f"{_BOTH}; nobody is blamed; rank 0 on {GOOD} is in wait_with_gil",
        play=lambda scene: _blame(scene, "--fault=gil", "--plain", hang_timeout=5, stall_timeout=90),
    ),
    Case(name="blocking-wait", expected=f"{_BOTH}; the launcher has warned; {GOOD} is not blamed", play=_blocking_wait),
    Case(name="cuda-graph", expected="0 restarts; the launcher has warned", play=_graph),
    Case(
        name="send-recv",
        expected=f"{_BOTH}; the launcher has warned; {GOOD} is not blamed; hang_timeout has ended the hang",
        play=lambda scene: _uncounted_hang(scene, "transfers", "uses send and recv of NCCL"),
    ),
    Case(name="notice", expected=f"{_ALONE}; 2 nodes have saved; 0 steps ran twice", play=_notice),
    Case(name="last-save", expected="rank 0's save is complete; the launchers exit with 1 and 1", play=_last_save),
    Case(
        name="warm-workers",
        expected=f"{_BOTH}; 2 workers start warm; 2 standbys had 0 files of a GPU open",
        play=_warm,
    ),
    Case(name="drill", expected="the recipe resumes correctly after step 10", play=_drill),
)
