"""What ``rdzv doctor`` asks of the servers that a run may move to: replicas, and the other primaries of a cluster."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import closing
from time import monotonic

from rdzv_core.backend import Finding
from rdzv_core.endpoint import Address
from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.patience import Patience

from .attempt import Attempt
from .connection import Target
from .link import Link
from .login import Dialler
from .lua import library
from .refusals import Refusal
from .sentinels import Sentinels, View
from .stream import Stream
from .witnesses import summary

__all__ = ["examine_failover", "warning"]


def warning(check: str, text: str, advice: str) -> Finding:
    """A finding that does not keep nodes from meeting."""
    return Finding(level="warning", check=check, text=text, advice=advice)


def examine_failover(link: Link, info: Mapping[str, str], *, needs_functions: bool) -> Iterator[Finding]:
    """Log in on each server.

    Args:
        link: Leads to a primary.
        info: Its answer to INFO; empty if this user may not ask.
        needs_functions: Whether this user may not run scripts.
    """
    target = link.target
    if target.mode == "sentinel":
        yield _compare_sentinels(target)
    if target.mode == "single":
        found = (re.match(r"ip=([^,]+),port=(\d+)", text) for name, text in info.items() if name.startswith("slave"))
        primaries, groups = [], [tuple(Address(host=one[1], port=int(one[2])) for one in found if one)]
    else:
        try:
            shards = link.shards()
        except RendezvousConnectionError as error:
            yield Finding(level="warning", check="failover", text=f"The replicas are unknown. {error}")
            return
        primaries, groups = [shard.primary for shard in shards], [shard.replicas for shard in shards]
    replicas = [replica for group in groups for replica in group]
    faults = [
        finding
        for address in (*primaries, *replicas)
        for finding in _examine_server(link, address, is_primary=address in primaries, needs_functions=needs_functions)
    ]
    yield from faults
    if replicas and not faults:
        counts = f"primaries: {len(groups)}, replicas: {len(replicas)}"
        text = f"Each server has this user{' and the functions' if needs_functions else ''} ({counts})."
        yield Finding(level="ok", check="failover", text=text)
    if info or primaries:
        yield from _examine_number(link, min(map(len, groups), default=0))
    if target.mode == "sentinel" and info and replicas and "min_slaves_good_slaves" not in info:
        text = "A primary that is cut off from the Sentinels keeps accepting writes, and its nodes stay with it."
        yield warning("failover", text, "Set min-replicas-to-write to 1 on each server, and run at least two replicas.")
    if target.mode == "single" and info.get("cluster_enabled") == "1":
        text = "This server is part of a Redis Cluster. If that has several primaries, some runs are on others."
        yield warning("failover", text, "Begin the endpoint with redis+cluster://, or with rediss+cluster:// for TLS.")


def _compare_sentinels(target: Target) -> Finding:
    with closing(Dialler(Patience(target.read_timeout))) as dialler:
        answers = Sentinels(dialler).ask(target, monotonic() + target.read_timeout, everybody=True)
    views = [one for one in answers.values() if isinstance(one, View)]
    if len({view.primary for view in views}) > 1:
        advice = "Unless a failover is under way, let all monitor the same primary (SENTINEL REMOVE, SENTINEL MONITOR)."
        text = f"The Sentinels disagree ({summary(answers)})."
        return Finding(level="failure", check="sentinels", text=text, advice=advice)
    if len(views) < max(len(answers), 3) or any(view.epoch is None for view in views):
        advice = (
            "List all Sentinels, three or more. Give their user the permissions that the README of rdzv-redis shows."
        )
        return warning("sentinels", f"Too few Sentinels name a primary and its epoch ({summary(answers)}).", advice)
    return Finding(level="ok", check="sentinels", text=f"All {len(views)} Sentinels say that {views[0]}.")


def _examine_server(link: Link, address: Address, *, is_primary: bool, needs_functions: bool) -> Iterator[Finding]:
    def use(stream: Stream, deadline: float) -> None:
        try:
            stream.ask(deadline, "EXISTS", link.key)
        except Refusal as refusal:
            if refusal.code != "MOVED":  # a server checks the rights first
                raise
        if needs_functions:
            stream.ask(deadline, "FCALL", library().function("is_installed"), 0)

    server = f"The {'primary' if is_primary else 'replica'} {address}"
    try:
        with closing(Link(link.target, at=address)) as other:
            other.call(Attempt(where=address, what="serve a run"), use)
    except RendezvousConnectionError as error:
        if is_primary:
            yield Finding(level="failure", check="failover", text=f"{server} cannot serve runs. {error}")
        elif error.permanent and isinstance(error.__cause__, Refusal):
            text = f"{server} would lock all nodes out after a failover. {error}"
            advice = "Create the user on each server: Redis does not replicate users."
            yield warning("failover", text, advice)
        else:
            advice = (
                "Make sure that it runs and has this user. A managed service hides its replicas, and does this for you."
            )
            yield warning("failover", f"{server} was not checked. {error}", advice)


def _examine_number(link: Link, fewest: int) -> Iterator[Finding]:
    wanted = link.target.wait_replicas
    if wanted and fewest <= wanted:
        yield Finding(
            level="failure" if fewest < wanted else "warning",
            check="failover",
            text=f"wait_replicas is {wanted}, and the number of replicas is {fewest}: no round can start"
            f"{'' if fewest < wanted else ' while a server is down'}.",
            advice=f"Run {wanted + 1} replicas for each primary, or lower wait_replicas.",
        )
    elif not fewest and link.target.mode != "single":
        text = "A primary has no replica that could take over."
        yield warning("failover", text, "Add a replica to each primary.")
