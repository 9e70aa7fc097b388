"""The run's own Lease: it holds the register and names the leader. It is the one object that all nodes watch."""

from __future__ import annotations

import secrets
from collections.abc import Collection, Mapping
from math import inf
from random import SystemRandom
from time import monotonic

from rdzv_core.backend import KeepAliveAnswer, Token
from rdzv_core.kit.forks import PerProcess

from .lease import FIRST_KEEP, Lease, Notes, Step, expect, note, put, renew, timestamp, unchanged
from .leases import Leases
from .mirror import Mirror
from .objects import Owner

_HOLDER = "/spec/holderIdentity"
_NO_PAGES = note(group="", pages=b"")
"""Drops the copy of the pages. Each later change of the object would send it to all nodes again."""
_COUNT_SECONDS = 0.5
"""The least time between two writes of the number of nodes."""
_ELECTION_SECONDS = 0.1
"""How long a node may wait for another to lead, before it tries itself."""


def register_of(run: Lease | None) -> tuple[bytes, str] | None:
    """Return the register and its token, or None if it is empty."""
    if run and run.damage:
        raise run.unreadable(run.damage)
    return (run.notes.data, run.notes.token) if run and run.notes.token else None


def leader_of(run: Lease | None) -> str:
    """Return the holder, unless its pod is gone: the garbage collector then takes the pod out of the owners."""
    if run is None or (run.notes.pod and all(owner.uid != run.notes.pod for owner in run.owners)):
        return ""
    return run.holder


def term_left(run: Lease | None) -> float:
    """Return the seconds until the leader's lease ends; 0.0 if there is no leader."""
    return max(0.0, run.renewed_at + run.notes.term - monotonic()) if run and leader_of(run) else 0.0


class Run:
    """Reads and writes the run's Lease. ``pod`` is the pod of this process, if it is known."""

    def __init__(self, leases: Leases, pod: Owner | None) -> None:
        self._leases = leases
        self._name = leases.prefix
        self._pod = pod if leases.keepers else None  # as the only owner, it would take the register along
        self._leads: str | None = None
        """The node of this client that led at its last call."""
        self._vacancy: tuple[str, str] | None = None
        """How the last leader went, as the last wait saw it."""
        self._patience = SystemRandom().uniform(0, _ELECTION_SECONDS)
        self._counted = (0, 0.0)
        """The number of nodes that this client last published, and when."""
        self._mirror = PerProcess(lambda: Mirror(leases, leases.by_name(self._name)))

    @property
    def mirror(self) -> Mirror:
        """This process's copy of the run's Lease."""
        return self._mirror.get()

    def get(self) -> Lease | None:
        """Read the object."""
        return self.mirror.saw(self._leases.get(self._name))

    def last_seen(self) -> Lease | None:
        """Return the object as the last wait saw it."""
        return self.mirror.last_seen(self._name)

    def watched(self) -> Lease | None:
        """Return the object as the watch shows it, if it has a leader. That needs no request.

        If the run is new, wait for a random moment. Otherwise nodes that start together would all try to create it.
        """
        run = self.mirror.watched(self._name, self._patience)
        return run if term_left(run) else None

    def write(
        self, state: bytes, token: Token | None, *more: Step, first: str = ""
    ) -> tuple[bytes, Token, bool] | None:
        """Write the register if it still has this token. With ``first``, the other nodes go on waiting."""
        new = secrets.token_hex(8)
        steps = [*note(token=new, data=state), *more, *(note(quiet=new, first=first) if first else ())]
        if isinstance(token, str) and self._patch(expect("/metadata/annotations/token", token), *steps):
            return state, new, True
        for _ in self._leases.api.attempts():
            run = self.get()
            held = register_of(run)
            if held or token is not None:
                break
            if (run := run or self._create()) and self._patch(unchanged(run), *steps, *note(ttl=FIRST_KEEP)):
                return state, new, True
        return (*held, False) if held else None

    def wait(self, token: Token | None, timeout: float, node_ids: Collection[str]) -> tuple[bytes, Token] | None:
        """Wait until the register has another token, or a leader has gone. ``node_ids`` are this client's nodes."""
        end = monotonic() + timeout

        def can_wait(run: Lease) -> bool:
            is_for_another = run.notes.quiet == run.notes.token and run.notes.first not in node_ids
            return is_for_another and bool(node_ids and leader_of(run)) and monotonic() < end

        def is_news(found: Mapping[str, Lease]) -> bool:
            run = found.get(self._name)
            held = register_of(run)
            vacancy = (run.notes.resigned, "" if leader_of(run) else run.holder) if run else ("", "")
            before = self._vacancy = self._vacancy or vacancy
            if (held[1] if held else None) != token and not (run and held and can_wait(run)):
                return True
            self._vacancy = vacancy
            return not leader_of(run) and before != vacancy

        held = register_of((self.mirror.wait(is_news, timeout) or {}).get(self._name))
        return held if held and held[1] != token else None

    def lead(self, node_id: str, ttl: float, keep: float, count: int) -> Lease | None:
        """Take the leader's lease if it is free, or renew it. Return the object, whichever node leads."""
        steps = [renew(), *_NO_PAGES, *note(term=ttl, count=count), *(note(ttl=keep) if keep > 0 else ())]
        if self._leads == node_id and (run := self._patch(expect(_HOLDER, node_id), *steps)):
            return run
        self._leads = None
        for _ in self._leases.api.attempts():
            if (run := self.get()) is None and (run := self._create_as_leader(node_id, ttl, keep)):
                self._leads = node_id
                break
            if run and run.holder != node_id and term_left(run):
                break
            if run and (run := self._hand_over(run, node_id, self._pod, *steps)):
                self._leads = node_id
                break
        return run

    def count_due_in(self, count: int) -> float:
        """Return the seconds until this number of nodes is to be published; infinity if it need not be."""
        published, at = self._counted
        return max(0.0, at + _COUNT_SECONDS - monotonic()) if self._leads and count != published else inf

    def publish_count(self, count: int) -> None:
        """Say how many nodes there are. Otherwise each waiting node would list them all."""
        self._counted = count, monotonic()
        if leader := self._leads:
            self._patch(expect(_HOLDER, leader), *note(count=count))

    def resign(self, node_id: str) -> Lease | None:
        """Give up the leader's lease, if this node has it. Return the object."""
        for _ in self._leases.api.attempts():
            run = self.get()
            if (
                run is None
                or run.holder != node_id
                or (run := self._hand_over(run, "", None, *note(resigned=timestamp())))
            ):
                break
        return run

    def keep(self, seconds: float) -> None:
        """Let the register expire in so many seconds, and leave the leader's lease as it is."""
        self._patch(*note(ttl=seconds, kept=timestamp()), *_NO_PAGES)

    def _hand_over(self, run: Lease, holder: str, pod: Owner | None, *steps: Step) -> Lease | None:
        keepers = self._leases.keepers or tuple(owner for owner in run.owners if owner.kind != "Pod")
        return self._patch(
            unchanged(run),
            put(_HOLDER, holder),
            put("/metadata/ownerReferences", (*keepers, pod) if pod else keepers),
            *note(pod=pod.uid if pod else "", ttl=max(0.0, run.remaining)),  # a new leader alone keeps no register
            *steps,
        )

    def _create(self) -> Lease | None:
        return self._leases.create(self._name, "run", Notes(ttl=FIRST_KEEP, run=self._leases.run_id))

    def _create_as_leader(self, node_id: str, ttl: float, keep: float) -> Lease | None:
        leases, pod = self._leases, self._pod
        notes = Notes(ttl=keep or FIRST_KEEP, run=leases.run_id, term=ttl, pod=pod.uid if pod else "")
        return self.mirror.saw(leases.create(self._name, "run", notes, node_id, (*leases.keepers, pod) if pod else ()))

    def _patch(self, *steps: Step) -> Lease | None:
        return self.mirror.saw(self._leases.patch(self._name, *steps))


def answer_for(node_id: str, run: Lease | None, *, known: bool) -> KeepAliveAnswer:
    """Return what the run's Lease means for a node."""
    held = register_of(run)
    leads = known and leader_of(run) == node_id
    return KeepAliveAnswer(known=known, leads=leads, lease_remaining=term_left(run), token=held[1] if held else None)
