"""Finds the primary that most Sentinels name, and makes sure that an earlier primary takes no more writes."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping
from concurrent.futures import wait
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from time import monotonic

from rdzv_core.endpoint import Address
from rdzv_core.kit.dialling import in_thread, resolve

from .answers import address_in, fields_in
from .connection import Target
from .login import Dialler
from .refusals import Obstacle, Refusal, Then
from .stream import Stream
from .witnesses import Shard, Witness, ask_all, no_agreement

__all__ = ["Sentinels", "View", "elect"]

_LINK = b"master-link-status"
_LOGIN = frozenset({"NOAUTH", "WRONGPASS", "NOPERM", "no password"})


class _NoService(Obstacle):
    """The Sentinel has no vote."""


@dataclass(frozen=True, slots=True, kw_only=True)
class View(Shard):
    """What one Sentinel says. Only ``primary`` is sure to be known: the user may lack the rights for the rest."""

    id: object
    epoch: int | None = None
    has_quorum: bool = False
    """It knows other Sentinels, and reaches most of them."""
    rivals: Mapping[Address, bool] = field(default_factory=dict)
    """The servers that may act as a primary, and whether the Sentinel sees them do so."""

    def __str__(self) -> str:
        return f"the primary is {self.primary}{'' if self.epoch is None else f' in epoch {self.epoch}'}"


def elect(answers: Mapping[Witness, View | Exception]) -> list[View]:
    """Return the views of the majority, the newest first; none if there is no majority."""
    views = [*{one.id: one for one in answers.values() if isinstance(one, View)}.values()]
    views.sort(key=lambda view: -(view.epoch or 0))
    voters = len(views) + sum(not isinstance(one, View | _NoService) for one in answers.values())

    def vote(view: View) -> Address:
        """A Sentinel will follow a higher epoch. That of a stranger, who names another group's server, is void."""
        newer = (one for one in views if view.epoch is not None and (one.epoch or 0) > view.epoch)
        return next((one.primary for one in newer if one.primary in view.replicas), view.primary)

    for primary, votes in Counter(map(vote, views)).most_common(1):
        if 2 * votes > voters:
            return sorted((view for view in views if vote(view) == primary), key=lambda view: view.primary != primary)
    return []


class Sentinels:
    """The Sentinels of one client."""

    def __init__(self, dialler: Dialler) -> None:
        self._dialler = dialler
        self.primary: Address | None = None  # of the client's last connection

    def ask(self, target: Target, deadline: float, *, everybody: bool = False) -> dict[Witness, View | Exception]:
        """Return the answers as soon as they have a majority, or those of ``everybody``."""
        asked = self._dialler, target.sentinel_login(), target.endpoint.addresses, partial(_view, target.service)
        answers = ask_all(*asked, deadline=deadline, is_enough=lambda answers: not everybody and elect(answers))
        for sentinel, answer in answers.items():
            if isinstance(answer, Refusal) and answer.code in _LOGIN:
                answers[sentinel] = Obstacle(
                    f"the Sentinel {sentinel} refuses this node's login. Sentinels have their own users: see the "
                    f"options sentinel_username, sentinel_password and sentinel_password_file. It said: {answer}",
                    Then.GIVE_UP,
                )
        return answers

    def _majority(self, target: Target, deadline: float) -> list[View]:
        answers = self.ask(target, deadline)
        if views := elect(answers):
            return views
        views = [one for one in answers.values() if isinstance(one, View)]
        why = "the Sentinels disagree" if len({view.primary for view in views}) > 1 else "too few Sentinels answer"
        # A node may go back to its primary, or believe those that reach a majority themselves. It ignores strangers.
        views = [view for view in views if self.primary in (None, view.primary, *view.replicas)]
        named, is_half = {view.primary for view in views}, 2 * len(views) >= len(answers)
        if named == {self.primary} or (len(named) == 1 and is_half and all(view.has_quorum for view in views)):
            return views
        raise no_agreement(answers, f"{why}, so no primary has a majority")

    def shards(self, target: Target, deadline: float) -> list[Shard]:
        """Return the primary with its replicas."""
        return [self._majority(target, deadline)[0]]

    def open(self, target: Target, key: str, deadline: float) -> Stream:
        """Connect to the primary. Nodes stay with an earlier one while it takes writes, so a new node must wait."""
        views = self._majority(target, deadline)
        primary = views[0].primary
        rivals = {self.primary or primary, *(one for view in views for one in view.rivals)} - {primary}
        trials = {in_thread(self._write, target, rival, key): rival for rival in rivals if primary != self.primary}
        with ExitStack() as unless_alone:
            stream = unless_alone.enter_context(closing(self._dialler.open_primary(target, primary, deadline)))
            if wait(trials, deadline - monotonic()).not_done:
                raise TimeoutError("timeout")
            for trial, rival in trials.items():
                ip = trial.exception() or trial.result()
                is_slow = isinstance(ip, TimeoutError) and any(view.rivals.get(rival) for view in views)
                if is_slow or (isinstance(ip, str) and (ip, rival.port) != (stream.connection.host, primary.port)):
                    raise Obstacle(
                        f"the Sentinels name {primary}, but {rival} is a primary too, and may have other nodes. After "
                        "a failover this takes seconds. If it lasts, stop that server, and set min-replicas-to-write.",
                        Then.RECONNECT,
                    )
            unless_alone.pop_all()
        return stream

    def _write(self, target: Target, server: Address, key: str) -> str:
        """Make a write that changes nothing. Return the IP address, since a server may be listed under two names."""
        ips = resolve(server.host, server.port, target.read_timeout / 2)
        end = monotonic() + min(target.read_timeout / 6, 2)
        with closing(self._dialler.open(target, server, end, ips)) as stream:
            stream.ask(end, "DEL", f"{key or target.prefix + ':{}'}:trial")
            return str(stream.connection.host)


def _view(service: str, stream: Stream, sentinel: Address, deadline: float) -> View:
    named = stream.ask(deadline, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", service)
    if named is None:
        text = f"the Sentinel {sentinel} monitors no service {service!r}. 'SENTINEL MASTERS' lists their names."
        raise _NoService(text, Then.GIVE_UP)
    ask, primary = partial(stream.ask_if_allowed, deadline, "SENTINEL"), address_in(*named)
    master = fields_in(ask("MASTER", service) or [])  # during a failover still the old one
    listed = [one for one in (master, *map(fields_in, ask("REPLICAS", service) or [])) if int(one.get(b"port", 0))]
    servers = {address_in(one[b"ip"], one[b"port"]): one for one in listed}
    rivals = {at: _is_primary(one) for at, one in servers.items() if _is_primary(one) or one.get(_LINK) != b"ok"}
    return View(
        primary=primary,
        replicas=tuple(address for address in servers if address != primary),
        id=repr(ask("MYID") or (stream.connection.host, sentinel.port)),
        epoch=int(master[b"config-epoch"]) if master else None,
        has_quorum=bool(int(master.get(b"num-other-sentinels", 0)) and ask("CKQUORUM", service)),
        rivals={primary: False} | rivals,
    )


def _is_primary(server: Mapping[bytes, object]) -> bool:
    return server.get(b"role-reported") == b"master" and not re.search("down|disconnected", repr(server[b"flags"]))
