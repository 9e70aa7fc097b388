"""Is this the same job? One value, and one comparison (rules 10 and 20).

A run id does not always say: nobody may have given one, a script may have a fixed one, or a shell an exported one.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta, Struct, structs

from rdzv_engine.machine.record import (
    COMMAND_ATTRIBUTE,
    JOB_ATTRIBUTE,
    NODE_RANK_ATTRIBUTE,
    ONCE_ATTRIBUTE,
    ORIGIN_ATTRIBUTE,
    Record,
)
from rdzv_engine.machine.register import Register
from rdzv_engine.machine.rules import Rules
from rdzv_engine.machine.view import View

LONGEST_NAME, MOST_ADDRESSES = 100, 4

_Name: TypeAlias = Annotated[str, Meta(max_length=LONGEST_NAME)]


class Job(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The evidence of which job a node belongs to. An empty field is none: it fits any other."""

    command: _Name = ""
    """A checksum of the command and the working directory."""
    tag: _Name = ""
    """With a default id: ``COMMAND/LAUNCH``. The launch names the nodes that were started together with this one; it is
    empty if they are too few to be a job of their own."""

    # With RDZV_OVERRIDE, what was typed:
    port: int = 0
    host: _Name = ""
    """The name of the master; empty if it was typed as an address, or is ``local``."""
    addresses: Annotated[tuple[_Name, ...], Meta(max_length=MOST_ADDRESSES)] = ()
    local: bool = False
    """The master's name means another machine in each job, as ``localhost`` does. The addresses are this one's."""
    scheduler: _Name = ""
    program: _Name = ""
    arguments: _Name = ""
    """These are checksums, except for the program: arguments may hold a secret."""
    numbers: _Name = ""
    """Checksums of the numbers that ``arguments`` leaves out, with commas. That of a recent time is empty."""
    named: bool = False
    """The user has given the run id to this job, so its nodes may have typed different masters."""

    def trimmed(self) -> Job:
        """Without what is too long to be stored."""
        host, program = self.host[:LONGEST_NAME], self.program[:LONGEST_NAME]
        return structs.replace(self, host=host, program=program, addresses=self.addresses[:MOST_ADDRESSES])

    def attributes(self, *, fails_at_loss: bool, node_rank: int | None = None) -> dict[str, str]:
        """The attributes that a node of this job has in its record."""
        attributes = {
            COMMAND_ATTRIBUTE: self.command,
            JOB_ATTRIBUTE: self.tag,
            ORIGIN_ATTRIBUTE: self.origin,
            ONCE_ATTRIBUTE: "1" if fails_at_loss else "",
            NODE_RANK_ATTRIBUTE: "" if node_rank is None else str(node_rank),
        }
        return {name: value for name, value in attributes.items() if value}

    def needs_other_run_than(self, other: Job) -> bool:
        """Whether the two were launched apart, and only happen to have one id."""
        return compare(self, other) is Relation.OTHER_LAUNCH

    @property
    def master(self) -> str:
        """For people."""
        return f"{self.host or ('localhost' if self.local else next(iter(self.addresses), '?'))}:{self.port}"

    @property
    def origin(self) -> str:
        """What was typed, as it is stored. Older releases have their own places for the other two fields."""
        return msgspec.json.encode(structs.replace(self, command="", tag="")).decode() if self.port else ""


class Relation(Enum):
    """What a node is to a job."""

    SAME = "it belongs to the job"
    DOUBTFUL = "it may take a free place; but if no round needs it, its own work was not done"
    LOOSE = "it may take a free place, but may not wait for one: some jobs give each node its own arguments"
    OTHER_COMMAND = "it would run something else, such as another stage of a script"
    OTHER_LAUNCH = "it belongs to another job, which may run under another id"

    @property
    def may_join(self) -> bool:
        """Whether it may be in a round with the job's nodes."""
        return self not in (Relation.OTHER_COMMAND, Relation.OTHER_LAUNCH)


def compare(own: Job, job: Job, *, has_begun: bool = True) -> Relation:
    """Compare a node with a job that ``has_begun``, or with another node that waits for a first round."""
    if own.port and job.port:
        is_elsewhere = _is_elsewhere(own, job)
        if is_elsewhere and not (own.named or job.named):
            return Relation.OTHER_LAUNCH
        # Nodes that were sent to one master may begin with different programs, as they may with torch.
        if (is_elsewhere or has_begun) and _run_differently(own, job):
            return Relation.OTHER_COMMAND
        if is_elsewhere or _may_be_elsewhere(own, job):
            return Relation.DOUBTFUL
    elif own.tag and job.tag and not _share_a_part(own.tag, job.tag):
        return Relation.LOOSE if own.tag.endswith("/") and job.tag.endswith("/") else Relation.OTHER_LAUNCH
    return Relation.DOUBTFUL if has_begun and _differ(own.command, job.command) else Relation.SAME


def _run_differently(one: Job, other: Job) -> bool:
    ours, theirs = ([job.program, job.arguments, *job.numbers.split(",")] for job in (one, other))
    return any(map(_differ, ours, theirs))


def _is_elsewhere(one: Job, other: Job) -> bool:
    """Whether torch would have sent these nodes to two masters. Where the endpoints cannot tell, the scheduler does."""
    if one.port != other.port:
        return True
    if not set(one.addresses).isdisjoint(other.addresses):
        return False
    if one.host and other.host:  # a pod keeps its name when it gets a new address
        shorter, longer = sorted((f"{one.host}.", f"{other.host}."), key=len)
        are_two = not longer.startswith(shorter)
    else:
        are_two = bool(one.addresses and other.addresses) and not (one.local or other.local)
    return are_two or _differ(one.scheduler, other.scheduler)


def _may_be_elsewhere(one: Job, other: Job) -> bool:
    """A node calls itself the master, on another machine than the other's master, and no scheduler says why."""
    are_apart = bool(one.addresses and other.addresses) and set(one.addresses).isdisjoint(other.addresses)
    return are_apart and (one.local or other.local) and not (one.scheduler and other.scheduler)


def _differ(ours: str, theirs: str) -> bool:
    return bool(ours and theirs and ours != theirs)


def _share_a_part(one: str, other: str) -> bool:
    return any(ours and ours == theirs for ours, theirs in zip(one.split("/"), other.split("/"), strict=False))


def job_of(value: Record | Register) -> Job:
    """Return the job of a node, or of the members of a round."""
    return read_job(value.command, value.job, value.origin)


@lru_cache(256)
def read_job(command: str, tag: str, origin: str) -> Job:
    """Put a job together from its stored parts."""
    with suppress(msgspec.MsgspecError, ValueError, RecursionError):
        return structs.replace(msgspec.json.decode(origin or "{}", type=Job), command=command, tag=tag)
    return Job(command=command, tag=tag)


def common_origin(members: Sequence[Record]) -> str:
    """Return what the members of a job's first round have in common. One member alone shows no rule for programs."""
    jobs = {job_of(record): None for record in members}
    typed = [job for job in jobs if job.port]
    if not typed:
        return ""
    first = next((job for job in typed if not job.local), typed[0])
    of_command = {"program", "arguments", "numbers"}
    varying = {name for name in ("scheduler", *of_command) if len({getattr(job, name) for job in jobs}) > 1}
    unknown = varying | (of_command if len(members) == 1 else set())
    return structs.replace(first, **dict.fromkeys(unknown, "")).origin


def of_one_job(nodes: Sequence[Record], minimum: int, last: Register | None, members: Collection[str]) -> list[Record]:
    """Return the nodes that may be in the next round.

    If ``members`` of the ``last`` round are among them, the job is theirs. Otherwise it is the first that has enough.
    """
    if not any(record.job or record.origin for record in nodes):
        return list(nodes)
    if last is not None and any(record.node_id in members for record in nodes):
        return [record for record in nodes if record.node_id in members or may_join(record, last)]
    by_key: list[tuple[Job, list[Record]]] = []
    for record in nodes:
        own = job_of(record)
        fitting = (index for index, (job, _) in enumerate(by_key) if compare(own, job, has_begun=False).may_join)
        if (index := next(fitting, None)) is None:
            by_key.append((own, [record]))
            continue
        job, group = by_key[index]
        group.append(record)
        by_key[index] = own if own.port and (job.local or not job.port) else job, group  # the one that says more
    return next((group for _, group in by_key if len(group) >= minimum), by_key[0][1])


def may_join(record: Record, register: Register) -> bool:
    """Whether this node may be in a round with the members of the register's."""
    return compare(job_of(record), job_of(register)).may_join


def has_other_command(record: Record, register: Register) -> bool:
    """Whether this node would begin a new job if no node of the register's job were left."""
    return _differ(record.command, register.first_command)


def nodes_of_job(view: View, own: Rules) -> list[Record]:
    """Return the records of the register's job, as a node with the rules ``own`` sees them: members and spares."""
    register, members = view.register, view.members or {}
    assert register is not None
    theirs = register.rules
    # A record shows its --nnodes, but not its keep-alive options. If only these differ, only members are known.
    has_same_size = (own.min_nodes, own.max_nodes) == (theirs.min_nodes, theirs.max_nodes)
    only_members = has_same_size and own != theirs and (bool(members) or register.lost == register.world)

    def is_alike(record: Record) -> bool:
        has_same_work = not has_other_command(record, register) and may_join(record, register)
        return not only_members and record.has_nnodes_of(theirs) and has_same_work

    return [r for r in view.records if r.node_id in members or r.claim or r.report.round or is_alike(r)]
