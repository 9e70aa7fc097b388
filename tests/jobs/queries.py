"""Questions about the nodes of a torchrun job, and waits for an answer."""

from __future__ import annotations

import io
import json
from collections.abc import Sequence
from contextlib import redirect_stdout
from typing import Any

from rdzv_core.command import main
from tests.jobs.launcher import Job, Node


def rdzv(endpoint: str, backend: str, *arguments: str) -> str:
    """Run the command ``rdzv``, and return what it prints."""
    with redirect_stdout(io.StringIO()) as printed:
        assert main([*arguments, f"--endpoint={endpoint}", f"--backend={backend}"]) == 0
    return printed.getvalue()


def history(endpoint: str, run_id: str, backend: str) -> list[dict[str, Any]]:
    """The events that the store keeps of a run."""
    return json.loads(rdzv(endpoint, backend, "history", run_id, "--json"))


def rounds(node: Node) -> list[tuple[int, int]]:
    """Rank and world of each *life* of the node's worker: the time from one start to its end."""
    return [(line["rank"], line["world"]) for line in node.progress("begun")]


def steps_in(node: Node, life: int) -> int:
    """Steps that the node's worker made in its given life, from 0."""
    lines = node.progress()
    begun = [i for i, line in enumerate(lines) if line["event"] == "begun"]
    if len(begun) <= life:
        return 0
    until = begun[life + 1] if len(begun) > life + 1 else len(lines)
    return sum(1 for line in lines[begun[life] : until] if line["event"] == "step")


def wait_for_world(job: Job, world: int, *names: str) -> None:
    """Wait until the named nodes step together in a world of this size."""

    def has_made_a_step(name: str) -> bool:
        lives = rounds(job.nodes[name])
        if not lives:
            return False
        _, its_world = lives[-1]
        return its_world == world and steps_in(job.nodes[name], len(lives) - 1) > 0

    def are_at_work() -> bool:
        if not all(map(has_made_a_step, names)):
            return False

        # A spare's worker may begin before that of a survivor, whose last life then had a world of the same size.
        numbers = {job.nodes[name].progress("begun")[-1]["round"] for name in names}
        return len(numbers - {0}) <= 1  # 0: the launcher has not told the round

    job.wait(are_at_work, f"{', '.join(names)} at work in a world of {world}")

    ranks = sorted(rounds(job.nodes[name])[-1][0] for name in names)
    assert ranks == list(range(world)) or len(names) < world


def work_in_one_round(nodes: Sequence[Node]) -> bool:
    """Whether the workers of these nodes, and of no others, are in one round."""
    lines = [line for node in nodes for line in node.progress("begun")[-1:]]
    if len({(line["master"], line["world"]) for line in lines}) != 1:
        return False
    return sorted(line["rank"] for line in lines) == list(range(lines[0]["world"])) == list(range(len(nodes)))


def last_to_say(job: Job, words: str) -> Node | None:
    """The node whose rendezvous said these words last."""
    said = {
        tuple(line.split()[1:3]): node  # date and time
        for node in job.nodes.values()
        for line in node.log().splitlines()
        if line.startswith("[rdzv]") and words in line
    }
    return said[max(said)] if said else None


def leader(job: Job) -> Node | None:
    """The node that decided the last round. It has logged that with ``LOGLEVEL=DEBUG``."""
    return last_to_say(job, "forms round")


def host(job: Job) -> Node | None:
    """The node whose launcher hosts the store, if one of them does."""
    return last_to_say(job, "this process hosts the store")


def first_but_the_host(job: Job) -> Node:
    """The node of the lowest rank that can end without taking the store along."""
    return min((node for node in job.nodes.values() if node is not host(job)), key=lambda node: rounds(node)[-1])


def with_rank(job: Job, rank: int) -> Node:
    """The first node whose last worker had this rank, even a dead one. Ask before you kill a node or start a spare."""
    return next(node for node in job.nodes.values() if rounds(node)[-1][0] == rank)


def others(job: Job, *nodes: Node) -> list[str]:
    """The names of all nodes but these."""
    return [node.name for node in job.nodes.values() if node not in nodes]


def wait_for_log(job: Job, node: Node, words: str) -> None:
    job.wait(lambda: words in node.log(), f"'{words}' on {node.name}")


def wait_until_all_say(job: Job, words: str) -> None:
    job.wait(lambda: all(words in node.log() for node in job.nodes.values()), f"'{words}' in each log")


def wait_for_history(job: Job, words: str) -> None:
    job.wait(lambda: words in str(history(job.endpoint, job.run_id, job.backend)), f"'{words}' in the history")
