"""Finds the primary that most Sentinels name, and makes sure that an earlier primary takes no more writes.

A *view* is what one Sentinel says, and a *witness* is a Sentinel while it is asked. Each failover has a higher *epoch*.
A *rival* is a server that may still act as a primary. A *stranger* is a Sentinel of another group of servers, which has
taken over the address of one of ours.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from concurrent.futures import Future, wait
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from time import monotonic

from rdzv_core.endpoint import Address
from rdzv_core.kit.dialling import in_thread, resolve

from .answers import address_in, fields_in
from .login import Dialler
from .refusals import Obstacle, Refusal, Then
from .stream import Stream
from .target import Target
from .witnesses import Shard, Witness, ask_all, no_agreement

__all__ = ["Sentinels", "View", "elect"]

_LOGIN_REFUSALS = frozenset({"NOAUTH", "WRONGPASS", "NOPERM", "no password"})


class _NoService(Obstacle):
    """The Sentinel does not monitor the service, and so has no vote."""


@dataclass(frozen=True, slots=True, kw_only=True)
class View(Shard):
    """What one Sentinel says. Only ``primary`` is sure to be known: the user may lack the rights for the rest."""

    id: object
    """Tells whether two addresses lead to the same Sentinel."""
    epoch: int | None = None
    has_quorum: bool = False
    """It knows other Sentinels, and reaches most of them."""
    rivals: Mapping[Address, bool] = field(default_factory=dict)
    """The servers that may act as a primary, and whether the Sentinel sees them do so."""

    def __str__(self) -> str:
        epoch = "" if self.epoch is None else f" in epoch {self.epoch}"
        return f"the primary is {self.primary}{epoch}"


def elect(answers: Mapping[Witness, View | Exception]) -> list[View]:
    """Return the views of the majority, the newest first; none if there is no majority."""
    by_sentinel = {view.id: view for view in _views_in(answers)}  # one that is listed twice has one vote
    views = sorted(by_sentinel.values(), key=lambda view: view.epoch or 0, reverse=True)
    if not views:
        return []

    # A Sentinel that has not answered might name another primary, so it counts as a voter.
    failures = [answer for answer in answers.values() if not isinstance(answer, View | _NoService)]
    voters = len(views) + len(failures)
    [(primary, votes)] = Counter(_vote_of(view, views) for view in views).most_common(1)
    if 2 * votes <= voters:
        return []

    majority = [view for view in views if _vote_of(view, views) == primary]
    return sorted(majority, key=lambda view: view.primary != primary)  # those that name it themselves come first


def _vote_of(view: View, newest_first: list[View]) -> Address:
    """Return the primary that a Sentinel votes for. If it has missed a failover, it will follow the higher epoch."""
    if view.epoch is None:
        return view.primary

    for other in newest_first:
        is_newer = (other.epoch or 0) > view.epoch
        if is_newer and other.primary in view.replicas:  # the epoch of a stranger is void
            return other.primary
    return view.primary


def _views_in(answers: Mapping[Witness, View | Exception]) -> list[View]:
    return [answer for answer in answers.values() if isinstance(answer, View)]


class Sentinels:
    """The Sentinels of one client."""

    def __init__(self, dialler: Dialler) -> None:
        self._dialler = dialler
        self.primary: Address | None = None  # of the client's last connection

    def ask(self, target: Target, deadline: float, *, everybody: bool = False) -> dict[Witness, View | Exception]:
        """Return the answers as soon as they have a majority, or those of ``everybody``."""
        answers = ask_all(
            self._dialler,
            target.sentinel_login(),
            target.endpoint.addresses,
            partial(_ask_for_view, target.service),
            deadline=deadline,
            is_enough=lambda answers: not everybody and bool(elect(answers)),
        )

        # The usual advice for a refused login would name the options of the primary.
        for sentinel, answer in answers.items():
            if isinstance(answer, Refusal) and answer.code in _LOGIN_REFUSALS:
                answers[sentinel] = Obstacle(
                    f"the Sentinel {sentinel} refuses this node's login. Sentinels have their own users: see the "
                    f"options sentinel_username, sentinel_password and sentinel_password_file. It said: {answer}",
                    Then.GIVE_UP,
                )
        return answers

    def _majority(self, target: Target, deadline: float) -> list[View]:
        """Return the views that name the primary, the newest first."""
        answers = self.ask(target, deadline)
        if majority := elect(answers):
            return majority

        views = _views_in(answers)
        own_views = [view for view in views if not self._is_of_stranger(view)]
        if self._are_enough_without_majority(own_views, asked=len(answers)):
            return own_views

        do_disagree = len({view.primary for view in views}) > 1
        why = "the Sentinels disagree" if do_disagree else "too few Sentinels answer"
        raise no_agreement(answers, f"{why}, so no primary has a majority")

    def _is_of_stranger(self, view: View) -> bool:
        """Whether the Sentinel does not know this client's primary. It must not keep the client from going back."""
        return self.primary is not None and self.primary not in (view.primary, *view.replicas)

    def _are_enough_without_majority(self, views: list[View], asked: int) -> bool:
        primaries = {view.primary for view in views}
        if len(primaries) != 1:
            return False

        # To go back to the same primary, one Sentinel is enough.
        if primaries == {self.primary}:
            return True

        # Otherwise half of them are, if each reaches a majority itself.
        return 2 * len(views) >= asked and all(view.has_quorum for view in views)

    def shards(self, target: Target, deadline: float) -> list[Shard]:
        """Return the primary with its replicas."""
        return [self._majority(target, deadline)[0]]

    def open(self, target: Target, key: str, deadline: float) -> Stream:
        """Connect to the primary. Nodes stay with an earlier one while it takes writes, so a new node must wait."""
        views = self._majority(target, deadline)
        primary = views[0].primary
        trials = {in_thread(self._try_write, target, rival, key): rival for rival in self._rivals_of(primary, views)}

        with ExitStack() as close_on_failure:
            stream = close_on_failure.enter_context(closing(self._dialler.open_primary(target, primary, deadline)))
            if wait(trials, deadline - monotonic()).not_done:
                raise TimeoutError("timeout")

            for trial, rival in trials.items():
                if _is_second_primary(rival, trial, views, (stream.connection.host, primary.port)):
                    raise Obstacle(
                        f"the Sentinels name {primary}, but {rival} is a primary too, and may have other nodes. After "
                        "a failover this takes seconds. If it lasts, stop that server, and set min-replicas-to-write.",
                        Then.RECONNECT,
                    )
            close_on_failure.pop_all()
        return stream

    def _rivals_of(self, primary: Address, views: list[View]) -> set[Address]:
        """Return the servers that must refuse writes before this client goes to ``primary``."""
        if primary == self.primary:  # the client has been there before
            return set()

        rivals = {rival for view in views for rival in view.rivals}
        if self.primary is not None:
            rivals.add(self.primary)
        return rivals - {primary}

    def _try_write(self, target: Target, server: Address, key: str) -> str:
        """Make a write that changes nothing. Return the IP address, since a server may be listed under two names."""
        ips = resolve(server.host, server.port, target.read_timeout / 2)
        deadline = monotonic() + min(target.read_timeout / 6, 2)  # a dead rival must not use up the time of the call
        stem = key or f"{target.prefix}:{{}}"  # a name that the user's rights allow
        with closing(self._dialler.open(target, server, deadline, ips)) as stream:
            stream.ask(deadline, "DEL", f"{stem}:trial")
            return str(stream.connection.host)


def _is_second_primary(rival: Address, trial: Future[str], views: list[View], primary_at: tuple[str, int]) -> bool:
    """Judge a rival by its trial write. ``primary_at`` is the IP address and the port of the primary."""
    failure = trial.exception()
    if failure is None:  # it takes writes; but it may be the primary itself, under another name
        return (trial.result(), rival.port) != primary_at

    # A rival that does not answer is dead, unless a Sentinel sees it act as a primary. Then it is only slow.
    return isinstance(failure, TimeoutError) and any(view.rivals.get(rival) for view in views)


def _ask_for_view(service: str, stream: Stream, sentinel: Address, deadline: float) -> View:
    host_and_port = stream.ask(deadline, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", service)
    if host_and_port is None:
        text = f"the Sentinel {sentinel} monitors no service {service!r}. 'SENTINEL MASTERS' lists their names."
        raise _NoService(text, Then.GIVE_UP)
    primary = address_in(*host_and_port)

    # The user may lack the rights for the other questions. Their answer is None then.
    ask = partial(stream.ask_if_allowed, deadline, "SENTINEL")
    master = fields_in(ask("MASTER", service) or [])  # during a failover still the old one
    replicas = [fields_in(replica) for replica in ask("REPLICAS", service) or []]
    with_port = [server for server in (master, *replicas) if int(server.get(b"port", 0))]
    servers = {address_in(server[b"ip"], server[b"port"]): server for server in with_port}

    # Only a server that follows a primary is surely none itself. And another Sentinel's primary may win the vote.
    rivals = {primary: False}
    for address, server in servers.items():
        is_primary = _acts_as_primary(server)
        if is_primary or server.get(b"master-link-status") != b"ok":
            rivals[address] = is_primary

    sentinel_id = ask("MYID") or (stream.connection.host, sentinel.port)
    epoch = int(master[b"config-epoch"]) if master else None
    knows_others = int(master.get(b"num-other-sentinels", 0)) != 0
    has_quorum = knows_others and bool(ask("CKQUORUM", service))
    return View(
        primary=primary,
        replicas=tuple(address for address in servers if address != primary),
        id=repr(sentinel_id),
        epoch=epoch,
        has_quorum=has_quorum,
        rivals=rivals,
    )


def _acts_as_primary(server: Mapping[bytes, object]) -> bool:
    """Whether a Sentinel reaches this server, and is told that it is a primary."""
    if server.get(b"role-reported") != b"master":
        return False
    return not re.search("down|disconnected", repr(server[b"flags"]))
