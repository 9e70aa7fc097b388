"""What happens in the demo, chapter by chapter."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import broken
from display import Display
from nodes import Nodes

PATIENCE = 120.0
"""Seconds after which the demo gives up what it waits for."""
KILL_AFTER = 40
"""How many steps three nodes make before one dies."""
SLOW, QUICK = 0.5, 0.02
"""Seconds for a step while nodes come and go, so that the job outlasts that; and before and after."""


class DemoError(Exception):
    """The demo cannot go on: one sentence for the person who runs it."""


class Story:
    """The demo as it unfolds: what is waited for, and for how long at most."""

    def __init__(self, nodes: Nodes, display: Display, steps: int) -> None:
        self.nodes = nodes
        self.display = display
        self.steps = steps
        self.chapter = ""

    def step(self) -> int:
        """The last step that was made."""
        return (self.nodes.last("step") or {"step": 0})["step"]

    def set_pace(self, seconds: float) -> None:
        """Say how long a step takes at least; the workers look at each step."""
        (self.nodes.folder / "pace").write_text(str(seconds))

    def wait(self, what: str, found: Callable[[], Any]) -> Any:
        """Wait until ``found`` answers something, and answer that; the progress is shown meanwhile.

        Raises:
            DemoError: Nothing was found in time, or a node ended badly.
        """
        deadline = time.monotonic() + PATIENCE
        while not (answer := found()):
            self._show_progress()
            bad = [n for n in self.nodes.all.values() if n.process.poll() and not n.stopped]
            if bad:
                raise DemoError(f"{what}: node {bad[0].name} ended with status {bad[0].process.returncode}")
            if time.monotonic() > deadline:
                raise DemoError(f"{what}: timed out after {PATIENCE:.0f} s")
            time.sleep(0.05)
        return answer

    def round_of(self, names: set[str], since: float) -> Callable[[], Any]:
        """The round that exactly the workers of ``names`` gathered in after ``since``, with its first step done."""

        def found() -> Any:
            step = self.nodes.last("step")
            for number, lines in self.nodes.gathered(since).items():
                if lines.keys() == names and step is not None and step["round"] == number and step["at"] > since:
                    return number, lines, step
            return None

        return found

    def next_round(self, since: float = 0.0, what: str = "") -> int:
        """Wait for a round of all running nodes after ``what``, and tell it. Return the step it starts from."""
        running = {node.name for node in self.nodes.alive() if not node.stopped}
        number, lines, step = self.wait(f"a round of {len(running)} nodes", self.round_of(running, since))
        times = {}
        suffix = ""
        if what:
            met = max(line["at"] for line in lines.values()) - since
            trains = step["at"] - since
            times = {"met_after": round(met, 2), "training_after": round(trains, 2)}
            suffix = f"; training {trains:.1f} s after {what}"
        line = next(iter(lines.values()))
        leader = next(name for name, own in lines.items() if own["rank"] == 0)
        names = ", ".join(sorted(lines))
        self.display.tell(
            f"round {number}",
            f"{names}: world size {len(lines)}, rank 0 on {leader}, from step {line['step']}{suffix}",
            round=number,
            nodes=sorted(lines),
            world=len(lines),
            from_step=line["step"],
            **times,
        )
        return line["step"]

    def tell_lost_steps(self, resumed: int, *, world: int) -> None:
        """Compare the step from which a round has resumed with the last one of the ``world`` before it."""
        steps = [line for node in self.nodes.all.values() for line in node.diary("step")]
        reached = max((line for line in steps if line["world"] == world), key=lambda line: line["at"])["step"]
        self.display.tell("saved", f"at step {resumed}: {reached - resumed} steps were lost", lost=reached - resumed)

    def await_standbys(self) -> None:
        """Wait until the next workers have imported torch, as in a job that has run for a while."""
        last = self.step() + self.steps // 10  # on a busy machine they give way for longer than the job lasts
        self.wait("the standbys", lambda: self.step() >= last or all(node.is_warm() for node in self.nodes.alive()))

    def _show_progress(self) -> None:
        step, checkpoint = self.nodes.last("step"), self.nodes.last("checkpoint")
        if step is not None:
            accuracy = checkpoint["accuracy"] if checkpoint else None
            self.display.progress(step["step"], self.steps, step["loss"], accuracy, step["world"])


def meet(story: Story) -> None:
    story.chapter = "three nodes meet"
    story.set_pace(SLOW)
    for name in "abc":
        story.nodes.start(name)
    story.display.tell("start", "nodes a, b and c, with the same command")
    story.next_round()
    story.set_pace(QUICK)
    until = story.step() + KILL_AFTER
    story.wait(f"step {until}", lambda: story.step() >= until)
    story.set_pace(SLOW)


def kill_rank_0(story: Story) -> None:
    story.chapter = "a node dies"
    story.await_standbys()
    victim = next(node for node in story.nodes.alive() if node.diary("gathered")[-1]["rank"] == 0)
    killed = time.monotonic()
    victim.kill()
    lost = story.step()
    story.display.tell("kill", f"node {victim.name} at step {lost}, launcher and worker with SIGKILL; it had rank 0")
    resumed = story.next_round(killed, "the kill")
    if not 0 < resumed <= lost:
        raise DemoError(f"training resumed from step {resumed}, not from a checkpoint before {lost}")


def add_a_node(story: Story) -> None:
    story.chapter = "a node joins"
    newcomer = story.nodes.start("d")
    story.display.tell("start", "node d, to replace the lost node")
    story.tell_lost_steps(story.next_round(newcomer.began, "its start"), world=2)


def add_a_broken_node(story: Story) -> None:
    story.chapter = "a node fails at each start"
    node = story.nodes.start("e", Path(broken.__file__))
    node.stopped = True  # it exits with 69 when it is left out
    story.display.tell("start", "node e, whose worker fails at each start")
    story.wait("the end of node e", lambda: node.process.poll() is not None)
    failures = node.log.read_text().count(broken.MESSAGE)
    story.display.tell(
        "drained",
        f"node e is drained after {failures} failures, and exits with {node.process.returncode}",
        failures=failures,
    )
    story.next_round(node.began)


def preempt_a_node(story: Story) -> None:
    story.chapter = "a node is preempted"
    story.await_standbys()
    signalled = time.monotonic()
    story.nodes.all["d"].preempt()
    story.display.tell("preempt", f"node d at step {story.step()}, with SIGTERM; all workers are notified")
    story.tell_lost_steps(story.next_round(signalled, "the signal"), world=3)


def finish(story: Story) -> None:
    story.chapter = "the job ends"
    nodes, tell = story.nodes, story.display.tell
    story.set_pace(QUICK)
    story.wait("the last step", lambda: not nodes.alive())
    statuses = {node.name: node.process.returncode for node in nodes.all.values() if not node.stopped}
    accuracy = nodes.last("checkpoint")["accuracy"]  # type: ignore[index]
    ends = ", ".join(f"{name} {status}" for name, status in statuses.items())
    tell(
        "end",
        f"all {story.steps} steps done, test accuracy {accuracy:.0%}; exit statuses: {ends}",
        statuses=statuses,
        accuracy=accuracy,
    )
    if any(statuses.values()):
        raise DemoError(f"some nodes failed: {ends}")


CHAPTERS = (meet, kill_rank_0, add_a_node, add_a_broken_node, preempt_a_node, finish)
