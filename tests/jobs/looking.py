"""What the tests of torchrun share: questions about the nodes of a job, and what happens in several tests."""

from __future__ import annotations

import io
import json
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

from rdzv_core.command import main
from tests.jobs.launcher import Job, MakeJob, Node


def rdzv(endpoint: str, backend: str, *arguments: str) -> str:
    """Run the command ``rdzv``, and return what it prints."""
    with redirect_stdout(io.StringIO()) as printed:
        assert main([*arguments, f"--endpoint={endpoint}", f"--backend={backend}"]) == 0
    return printed.getvalue()


def history(endpoint: str, run_id: str, backend: str) -> list[dict[str, Any]]:
    """The events that the store keeps of a run."""
    return json.loads(rdzv(endpoint, backend, "history", run_id, "--json"))


def rounds(node: Node) -> list[tuple[int, int]]:
    """Rank and world of each life of the node's worker."""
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

    def there() -> bool:
        latest = [(job.nodes[n], rounds(job.nodes[n])) for n in names]
        return all(r and r[-1][1] == world and steps_in(node, len(r) - 1) > 0 for node, r in latest)

    job.wait(there, f"{', '.join(names)} at work in a world of {world}")
    ranks = sorted(rounds(job.nodes[name])[-1][0] for name in names)
    assert ranks == list(range(world)) or len(names) < world


def work_in_one_round(nodes: Sequence[Node]) -> bool:
    """Whether the workers of these nodes, and of no others, are in one round."""
    lines = [line for node in nodes for line in node.progress("begun")[-1:]]
    if len({(line["master"], line["world"]) for line in lines}) != 1:
        return False
    return sorted(line["rank"] for line in lines) == list(range(lines[0]["world"])) == list(range(len(nodes)))


def three_at_work(make: MakeJob, **settings: object) -> Job:
    """A job of three nodes, of which two would do."""
    job = make("2:3", **settings)
    for name in "abc":
        job.start(name)
    wait_for_world(job, 3, *"abc")
    return job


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
    """The node of this rank in the last round."""
    return next(node for node in job.nodes.values() if rounds(node)[-1][0] == rank)


def others(job: Job, *nodes: Node) -> list[str]:
    """The names of all nodes but these."""
    return [node.name for node in job.nodes.values() if node not in nodes]


def replace_a_killed_node(make: MakeJob, end: Path, **settings: object) -> None:
    """What this project is for: three nodes train, one is killed, the others go on, and a new one comes in."""
    job = three_at_work(make, arguments=[f"--until={end}"], **settings)
    victim = first_but_the_host(job)
    survivors = others(job, victim)

    victim.kill()
    wait_for_world(job, 2, *survivors)
    job.start("new")
    wait_for_world(job, 3, *survivors, "new")
    assert {job.nodes[name].progress("begun")[-1]["round"] for name in (*survivors, "new")} == {3}

    end.touch()
    job.expect_to_end_well(*survivors, "new")
