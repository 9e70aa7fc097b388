"""The cases in which a job of two launchers, with one worker each, meets a fault."""

from __future__ import annotations

import os
import re
import signal
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

from tests.jobs.gpu.scenes import BAD, FAKE, GOOD, ONE_GPU, PATIENCE, TWO_GPUS, Case, Scene
from tests.jobs.launcher import Node

_CANNOT = "Option 'hang_timeout' cannot work"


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


def _hang(scene: Scene, *arguments: str, excuse: str = "") -> str:
    """``hang_timeout`` ends it. Or the launcher has warned with this ``excuse``, and ``stall_timeout`` does."""
    good, _ = scene.begin(*arguments, hang_timeout=3, stall_timeout=scene.hard_limit)
    scene.cause_fault()
    training = scene.await_training()
    host, reason = scene.await_verdict()
    blame = f"{GOOD} is blamed" if host == GOOD else f"{GOOD} is not blamed"
    option = "stall_timeout" if "the limit of stall_timeout" in good.log() else "hang_timeout"
    is_announced = option == "hang_timeout" or (excuse and excuse in good.log())
    return f"{training}; {blame}; {'as announced' if is_announced else 'with no warning'}, {option} ends it; {reason}"


def _blocking_wait(scene: Scene) -> str:
    scene.job.environment = {**scene.job.environment, "TORCH_NCCL_BLOCKING_WAIT": "1"}
    return _hang(scene, "--fault=sleep", "--plain", excuse="has TORCH_NCCL_BLOCKING_WAIT=1")


def _hung_model(scene: Scene, model: str) -> str:
    scene.job.worker = "models_on_cards"
    return _hang(scene, f"--model={model}")


def _slow_model(scene: Scene, model: str) -> str:
    scene.job.worker = "models_on_cards"
    good, bad = scene.begin(f"--model={model}", "--computes=12", hang_timeout=3, stall_timeout=PATIENCE)
    scene.cause_fault()

    def goes_on() -> bool:
        return any(good.progress("step")[-1]["at"] > line["at"] for line in bad.progress("computed"))

    scene.wait(lambda: good.lives() > 1 or goes_on(), "a step after the pause", good, bad)
    scene.seconds = time.monotonic() - scene.fault_at
    return f"{good.lives() - 1} restarts"


def _without_collectives(scene: Scene, *arguments: str) -> str:
    """Healthy work that torch does not count goes on beyond both timeouts."""
    good, _ = scene.begin(*arguments, hang_timeout=3, stall_timeout=scene.hard_limit)
    lives, began = good.lives(), time.monotonic()
    end = began + scene.hard_limit + 4  # a launcher needs some seconds after the limit to stop its workers
    scene.wait(lambda: good.lives() > lives or good.progress("step")[-1]["at"] > end, "the last step", good)
    scene.seconds = time.monotonic() - began
    return f"{good.lives() - lives} restarts"


def _graph(scene: Scene) -> str:
    restarts = _without_collectives(scene, "--plain", "--nccl=graph")
    return f"{restarts}; {_warned(scene.job.nodes[GOOD], 'replays CUDA graphs')}"


def _long_pipeline(scene: Scene) -> str:
    scene.job.worker = "models_on_cards"
    return _without_collectives(scene, "--model=pipeline")


def _warned(node: Node, text: str) -> str:
    return "the launcher has warned" if text in node.log() else "no warning"


def _notice(scene: Scene) -> str:
    return _preempt(scene, *scene.begin(leave_notice=120))


def _checkpoints(scene: Scene) -> str:
    scene.job.worker = "with_checkpoints"
    good, bad = scene.begin(leave_notice=120, warm_workers="true")
    scene.wait(lambda: "Saved step 7" in good.log(), "a regular save", good, bad)
    scene.wait(lambda: "local rank 0 is ready" in good.log(), "the standby", good, bad)

    restart = _preempt(scene, good, bad)

    start = "warm" if "Local rank 0 starts warm" in good.log() else "cold"
    return f"{restart}; a {start} worker loads {good.progress('loaded')[0]['parts']} parts"


def _preempt(scene: Scene, good: Node, bad: Node) -> str:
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


def _open_files(pid: int) -> list[str]:
    found = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            found.append(os.readlink(link))
    return found


_ALONE, _BOTH = "round 2 trains on 1 of 2", "round 2 trains on 2 of 2"
_ENDS = f"{_BOTH}; {GOOD} is not blamed; as announced"
_WITH_NCCL = (TWO_GPUS, ONE_GPU, FAKE)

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
        play=lambda scene: _blame(scene, "--fault=loader", "--plain", hang_timeout=5, stall_timeout=scene.hard_limit),
    ),
    Case(
        name="nccl-timeout",
        expected=f"{_BOTH}; nobody is blamed; the workers on {GOOD} lost a peer",
        play=lambda scene: _blame(scene, "--fault=timeout", "--plain"),
    ),
    Case(
        name="wait-with-gil",
        expected=f"{_BOTH}; nobody is blamed; rank 0 on {GOOD} is in wait_with_gil",
        play=lambda scene: _blame(scene, "--fault=gil", "--plain", hang_timeout=5, stall_timeout=scene.hard_limit),
    ),
    Case(
        name="error-after-timeout",
        expected=f"{_BOTH}; nobody is blamed; the workers on {GOOD} lost a peer",
        play=lambda scene: _blame(scene, "--fault=model"),
        runs_on=_WITH_NCCL,
    ),
    Case(
        name="remote-error",
        expected=f"{_BOTH}; nobody is blamed; the workers on {GOOD} lost a peer",
        play=lambda scene: _blame(scene, "--fault=link"),
        runs_on=(FAKE,),
    ),
    Case(
        name="ecc-error",
        expected=f"{_ALONE}; {BAD} is blamed",
        play=lambda scene: _blame(scene, "--fault=ecc", "--plain"),
        runs_on=(FAKE,),
    ),
    Case(name="blocking-wait", expected=_ENDS, play=_blocking_wait, runs_on=_WITH_NCCL),
    Case(name="cuda-graph", expected="0 restarts; the launcher has warned", play=_graph, runs_on=_WITH_NCCL),
    Case(
        name="send-recv",
        expected=_ENDS,
        play=lambda scene: _hang(scene, "--fault=sleep", "--plain", "--nccl=transfers"),
        runs_on=_WITH_NCCL,
    ),
    Case(
        name="no-recorder",
        expected=_ENDS,
        play=lambda scene: _hang(scene, "--fault=sleep", "--plain", "--nccl=unrecorded", excuse=_CANNOT),
        runs_on=_WITH_NCCL,
    ),
    *(
        Case(name=f"{how}-{name}", expected=expected, play=partial(play, model=model), runs_on=_WITH_NCCL)
        for name, model in (("start", "ddp"), ("fsdp", "fsdp"), ("pipeline", "pipeline"))
        for how, expected, play in (
            ("hung", _ENDS, _hung_model),
            ("slow", "0 restarts", _slow_model),
        )
    ),
    Case(name="long-pipeline", expected="0 restarts", play=_long_pipeline, runs_on=_WITH_NCCL),
    Case(name="notice", expected=f"{_ALONE}; 2 nodes have saved; 0 steps ran twice", play=_notice),
    Case(
        name="checkpoints",
        expected=f"{_ALONE}; 2 nodes have saved; 0 steps ran twice; a warm worker loads 2 parts",
        play=_checkpoints,
    ),
    Case(name="last-save", expected="rank 0's save is complete; the launchers exit with 1 and 1", play=_last_save),
    Case(
        name="warm-workers",
        expected=f"{_BOTH}; 2 workers start warm; 2 standbys had 0 files of a GPU open",
        play=_warm,
    ),
)
