"""What ``rdzv doctor`` asks of the servers that a run may move to: replicas, and the other primaries of a cluster.

A user who may not run scripts needs the same code as Redis functions, which an administrator installs on the server.
"""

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
from .link import Link
from .login import Dialler
from .lua import library
from .refusals import Refusal
from .sentinels import Sentinels, View
from .stream import Stream
from .target import Target
from .witnesses import summary

__all__ = ["examine_failover", "warning"]

_FEWEST_SENTINELS = 3  # with fewer, the loss of one leaves no majority


def warning(check: str, text: str, advice: str) -> Finding:
    """A finding that does not keep nodes from meeting."""
    return Finding(level="warning", check=check, text=text, advice=advice)


def examine_failover(link: Link, info: Mapping[str, str], *, needs_functions: bool) -> Iterator[Finding]:
    """Check that a run would survive a failover: the Sentinels, the login on each server, and the replicas.

    Args:
        link: Leads to a primary.
        info: Its answer to INFO; empty if this user may not ask.
        needs_functions: Whether this user may not run scripts.
    """
    target = link.target
    if target.mode == "sentinel":
        yield _compare_sentinels(target)

    if target.mode == "single":
        primaries = []  # the other checks have used the only primary already
        replicas_by_primary = [_replicas_in(info)]
    else:
        try:
            shards = link.shards()
        except RendezvousConnectionError as error:
            yield Finding(level="warning", check="failover", text=f"The replicas are unknown. {error}")
            return
        primaries = [shard.primary for shard in shards]
        replicas_by_primary = [shard.replicas for shard in shards]

    yield from _examine_servers(link, primaries, replicas_by_primary, needs_functions=needs_functions)

    # The replicas are known from INFO, or if the Sentinels or the cluster have named the primaries.
    are_replicas_known = bool(info or primaries)
    if are_replicas_known:
        replica_counts = [len(replicas) for replicas in replicas_by_primary]
        yield from _examine_replica_count(link, fewest=min(replica_counts, default=0))
    if info:
        yield from _examine_settings(target, info, has_replicas=any(replicas_by_primary))


def _replicas_in(info: Mapping[str, str]) -> tuple[Address, ...]:
    """Return the replicas in the fields of INFO, such as ``slave0:ip=10.0.0.2,port=6379,state=online``."""
    replicas = []
    for name, value in info.items():
        found = re.match(r"ip=(?P<host>[^,]+),port=(?P<port>\d+)", value)
        if name.startswith("slave") and found:
            replicas.append(Address(host=found["host"], port=int(found["port"])))
    return tuple(replicas)


def _examine_settings(target: Target, info: Mapping[str, str], *, has_replicas: bool) -> Iterator[Finding]:
    has_min_replicas = "min_slaves_good_slaves" in info  # INFO has this field only with min-replicas-to-write
    if target.mode == "sentinel" and has_replicas and not has_min_replicas:
        text = "A primary that is cut off from the Sentinels keeps accepting writes, and its nodes stay with it."
        yield warning("failover", text, "Set min-replicas-to-write to 1 on each server, and run at least two replicas.")

    if target.mode == "single" and info.get("cluster_enabled") == "1":
        text = "This server is part of a Redis Cluster. If that has several primaries, some runs are on others."
        yield warning("failover", text, "Begin the endpoint with redis+cluster://, or with rediss+cluster:// for TLS.")


def _compare_sentinels(target: Target) -> Finding:
    """Ask each listed Sentinel for the primary, and check that they agree."""
    time_limits = Patience(target.read_timeout)
    with closing(Dialler(time_limits)) as dialler:
        answers = Sentinels(dialler, time_limits).ask(target, monotonic() + target.read_timeout, everybody=True)
    views = [answer for answer in answers.values() if isinstance(answer, View)]

    named_primaries = {view.primary for view in views}
    if len(named_primaries) > 1:
        advice = "Unless a failover is under way, let all monitor the same primary (SENTINEL REMOVE, SENTINEL MONITOR)."
        text = f"The Sentinels disagree ({summary(answers)})."
        return Finding(level="failure", check="sentinels", text=text, advice=advice)

    have_all_answered = len(views) == len(answers)
    have_enough_answered = have_all_answered and len(views) >= _FEWEST_SENTINELS
    # The epoch numbers the failovers. A Sentinel does not tell it to a user who lacks the permission.
    is_epoch_missing = any(view.epoch is None for view in views)
    if not have_enough_answered or is_epoch_missing:
        advice = (
            "List all Sentinels, three or more. Give their user the permissions that the README of rdzv-redis shows."
        )
        return warning("sentinels", f"Too few Sentinels name a primary and its epoch ({summary(answers)}).", advice)
    return Finding(level="ok", check="sentinels", text=f"All {len(views)} Sentinels say that {views[0]}.")


def _examine_servers(
    link: Link, primaries: list[Address], replicas_by_primary: list[tuple[Address, ...]], *, needs_functions: bool
) -> Iterator[Finding]:
    replicas = [replica for group in replicas_by_primary for replica in group]
    faults: list[Finding] = []
    for address in (*primaries, *replicas):
        faults += _examine_server(link, address, is_primary=address in primaries, needs_functions=needs_functions)
    yield from faults

    if replicas and not faults:
        needs = "this user and the functions" if needs_functions else "this user"
        counts = f"primaries: {len(replicas_by_primary)}, replicas: {len(replicas)}"
        yield Finding(level="ok", check="failover", text=f"Each server has {needs} ({counts}).")


def _examine_server(link: Link, address: Address, *, is_primary: bool, needs_functions: bool) -> Iterator[Finding]:
    """Check that this user could work on the server."""

    def use(stream: Stream, deadline: float) -> None:
        """Send harmless commands that fail if this user may not read the run's key, or needed functions are missing."""
        try:
            stream.ask(deadline, "EXISTS", link.key)
        except Refusal as refusal:
            # MOVED only says that another server has the key. The server has checked the user's rights before that.
            if refusal.code != "MOVED":
                raise
        if needs_functions:
            stream.ask(deadline, "FCALL", library().function("is_installed"), 0)  # 0 is the number of keys

    server = f"The {'primary' if is_primary else 'replica'} {address}"
    try:
        with closing(Link(link.target, at=address)) as other:
            attempt = Attempt(where=address, what="serve a run")
            other.call(attempt, exchange=use)
    except RendezvousConnectionError as error:
        if is_primary:
            yield Finding(level="failure", check="failover", text=f"{server} cannot serve runs. {error}")
        elif error.permanent and isinstance(error.__cause__, Refusal):  # it runs, and refuses this user
            text = f"{server} would lock all nodes out after a failover. {error}"
            advice = "Create the user on each server: Redis does not replicate users."
            yield warning("failover", text, advice)
        else:  # the replica was not reached, or its trouble may be temporary
            advice = (
                "Make sure that it runs and has this user. A managed service hides its replicas, and does this for you."
            )
            yield warning("failover", f"{server} was not checked. {error}", advice)


def _examine_replica_count(link: Link, fewest: int) -> Iterator[Finding]:
    """Check that there are enough replicas. ``fewest`` is the lowest number that any primary has."""
    wanted = link.target.wait_replicas
    if wanted and fewest <= wanted:  # each write waits for `wanted` replicas, so one more is needed as a spare
        text = f"wait_replicas is {wanted}, and the number of replicas is {fewest}: no round can start"
        advice = f"Run {wanted + 1} replicas for each primary, or lower wait_replicas."
        if fewest < wanted:
            yield Finding(level="failure", check="failover", text=f"{text}.", advice=advice)
        else:
            yield warning("failover", f"{text} while a server is down.", advice)
    elif not fewest and link.target.mode != "single":  # Sentinels and clusters are meant to fail over
        text = "A primary has no replica that could take over."
        yield warning("failover", text, "Add a replica to each primary.")
