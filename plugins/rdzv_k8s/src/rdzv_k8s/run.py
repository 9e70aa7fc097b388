"""The run's own Lease: it holds the register and names the leader. It is the one object that all nodes watch.

Our data are its annotations, the notes. ``note()`` returns the steps of a JSON patch that sets some of them.

The leader is the Lease's holder. The notes have two lifetimes: ``term`` is the leader's, and ``ttl`` is that of the
whole Lease, with the register.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Mapping
from math import inf
from random import SystemRandom
from time import monotonic
from typing import NamedTuple

from rdzv_core.backend import KeepAliveAnswer, Token
from rdzv_core.kit.forks import PerProcess

from .lease import FIRST_KEEP, Lease, Notes, Step, expect, note, put, renew, timestamp, unchanged
from .leases import Leases
from .mirror import Mirror
from .objects import Owner

_HOLDER = "/spec/holderIdentity"
_NOBODY = ""
_NO_POD = None
_NO_PAGES = note(group="", pages=b"")
"""Drops the copy of the pages. Each later change of the object would send it to all nodes again."""
_COUNT_SECONDS = 0.5
"""The least time between two writes of the number of nodes."""
_ELECTION_SECONDS = 0.1
"""How long a node may wait for another to lead, before it tries itself."""


class _Departure(NamedTuple):
    """How the last leader went. If this changes, another leader has gone."""

    resigned_at: str = ""
    deleted_holder: str = ""
    """The node that is still the holder, although its pod is gone."""


def register_of(run: Lease | None) -> tuple[bytes, str] | None:
    """Return the register and its token, or None if it is empty."""
    if run is None:
        return None
    if run.damage:
        raise run.unreadable(run.damage)
    return (run.notes.data, run.notes.token) if run.notes.token else None


def _token_of(run: Lease | None) -> str | None:
    register = register_of(run)
    if register is None:
        return None
    _, token = register
    return token


def _departure_of(run: Lease | None) -> _Departure:
    if run is None:
        return _Departure()
    return _Departure(resigned_at=run.notes.resigned, deleted_holder="" if leader_of(run) else run.holder)


def leader_of(run: Lease | None) -> str:
    """Return the holder, unless its pod is gone: the garbage collector then takes the pod out of the owners."""
    if run is None:
        return ""
    is_pod_gone = bool(run.notes.pod) and all(owner.uid != run.notes.pod for owner in run.owners)
    return "" if is_pod_gone else run.holder


def term_left(run: Lease | None) -> float:
    """Return the seconds until the leader's lease ends; 0.0 if there is no leader."""
    if run is None or not leader_of(run):
        return 0.0
    return max(0.0, run.renewed_at + run.notes.term - monotonic())


class Run:
    """Reads and writes the run's Lease. ``pod`` is the pod of this process, if it is known."""

    def __init__(self, leases: Leases, pod: Owner | None) -> None:
        self._leases = leases
        # ``prefix`` is the whole name of the run's Lease. The names of the run's other Leases begin with it.
        self._name = leases.prefix
        # Kubernetes deletes an object when all its owners are gone. So the leader's pod may own the Lease only beside a
        # run owner, the Job or the service account. Otherwise the register would be deleted with the pod.
        self._pod = pod if leases.run_owners else None
        self._own_leader: str | None = None
        """The node for which the last call of :meth:`lead` took or renewed the term. None if that call did neither.

        One client may serve several nodes.
        """
        self._departure: _Departure | None = None
        """How the last leader went, as the last wait saw it; None before the first wait."""
        # The delay is random, so that nodes that start together do not all try to create the Lease.
        # The global generator of ``random`` is not used, because it belongs to the job, which may seed it.
        self._election_delay = SystemRandom().uniform(0, _ELECTION_SECONDS)
        self._published_count = (0, 0.0)
        """The number of nodes that this client last published, and when."""

        def new_mirror() -> Mirror:
            return Mirror(leases, leases.by_name(self._name))

        self._mirror = PerProcess(new_mirror)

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
        run = self.mirror.watched(self._name, self._election_delay)
        return run if term_left(run) else None

    def write(
        self, state: bytes, token: Token | None, *more: Step, first: str = ""
    ) -> tuple[bytes, Token, bool] | None:
        """Write the register if it still has this token. ``more`` has further JSON patch steps for the same request.

        With ``first``, a node's id, the write wakes only that node.

        Returns:
            The register, its token, and whether this call wrote it; None if it is empty.
        """
        new_token = secrets.token_hex(8)
        steps = [*note(token=new_token, data=state), *more]
        if first:  # the other nodes sleep on while the note `quiet` equals the token, so only for this write
            steps += note(quiet=new_token, first=first)

        # The usual case takes one request: the server compares the token.
        if isinstance(token, str):
            has_same_token = expect("/metadata/annotations/token", token)
            written = self._patch(has_same_token, *steps)
            if written:
                return state, new_token, True

        # The token did not match, or the caller expects an empty register. Read what is there.
        for _ in self._leases.api.attempts():
            run = self.get()
            register = register_of(run)
            is_first_write = register is None and token is None
            if not is_first_write:
                break  # this write has lost

            # The Lease may exist without a register, because it also names the leader.
            if run is None:
                run = self._create()
            if run and self._patch(unchanged(run), *steps, *note(ttl=FIRST_KEEP)):
                return state, new_token, True
            # Another node has created or changed the Lease since our read, so try again.
        return (*register, False) if register else None

    def wait(self, token: Token | None, timeout: float, node_ids: Collection[str]) -> tuple[bytes, Token] | None:
        """Wait until the register has another token, or a leader has resigned or lost its pod.

        Return the register if its token has changed, else None. ``node_ids`` are this client's nodes: a write that is
        meant to wake only another node need not end the wait.
        """
        end = monotonic() + timeout

        def is_news(found: Mapping[str, Lease]) -> bool:
            """Return whether the wait ends: for a write that concerns this client, or because a leader has gone.

            Remember how that leader went (``_departure``), so that it is reported only once.
            """
            run = found.get(self._name)
            has_changed = _token_of(run) != token
            departure = _departure_of(run)
            if self._departure is None:  # what happened before the first wait is no news
                self._departure = departure

            # Return before ``_departure`` is updated. If a leader has gone too, the next wait then reports that.
            if has_changed and not _can_sleep_through(run, node_ids, end):
                return True

            has_leader_gone = not leader_of(run) and departure != self._departure
            self._departure = departure
            return has_leader_gone

        # If only a leader has gone, the token is the same, and the result is None.
        found = self.mirror.wait(is_news, timeout)
        run = found.get(self._name) if found else None
        return register_of(run) if _token_of(run) != token else None

    def lead(self, node_id: str, ttl: float, keep: float, count: int) -> Lease | None:
        """Make this node the leader if there is none, or renew its term. Return the run's Lease, whichever node leads.

        The term lasts ``ttl`` seconds. A leader also publishes the ``count`` of nodes, and keeps the register for
        ``keep`` more seconds, unless that is 0. A renewal drops the Lease's copy of the round's member list
        (``_NO_PAGES``).
        """
        renewal = [renew()]  # the term counts from now
        renewal += _NO_PAGES
        renewal += note(term=ttl, count=count)
        if keep > 0:
            renewal += note(ttl=keep)  # the note ``ttl`` is the lifetime of the register, and not of the term

        if self._own_leader == node_id:  # it probably still leads, so try to renew without a read
            run = self._patch(expect(_HOLDER, node_id), *renewal)
            if run:
                return run

        self._own_leader = None
        # A write fails if another node has written since our read.
        for _ in self._leases.api.attempts():
            run = self.get()
            if run is None:
                run = self._create_as_leader(node_id, ttl, keep)
            elif run.holder != node_id and term_left(run) > 0:
                break  # another node leads
            else:  # the last term has ended, or this node is the holder
                run = self._hand_over(run, node_id, self._pod, *renewal)

            if run:
                self._own_leader = node_id
                break
        return run

    def count_due_in(self, count: int) -> float:
        """Return the seconds until this number of nodes is to be published; infinity if it need not be."""
        published, published_at = self._published_count
        if not self._own_leader or count == published:
            return inf
        return max(0.0, published_at + _COUNT_SECONDS - monotonic())

    def publish_count(self, count: int) -> None:
        """Say how many nodes there are. Otherwise each waiting node would list them all."""
        self._published_count = count, monotonic()
        if leader := self._own_leader:
            self._patch(expect(_HOLDER, leader), *note(count=count))

    def resign(self, node_id: str) -> Lease | None:
        """Give up the lead, if this node has it, and note when. Return the run's Lease, or None if there is none."""
        for _ in self._leases.api.attempts():
            run = self.get()
            if run is None or run.holder != node_id:
                break
            run = self._hand_over(run, _NOBODY, _NO_POD, *note(resigned=timestamp()))
            if run:  # None means that another node has written since our read
                break
        return run

    def keep(self, seconds: float) -> None:
        """Let the register expire in so many seconds, and leave the leader's lease as it is."""
        self._patch(*note(ttl=seconds, kept=timestamp()), *_NO_PAGES)

    def _hand_over(self, run: Lease, holder: str, pod: Owner | None, *steps: Step) -> Lease | None:
        """Make ``holder`` the leader, or nobody if it is empty. Return None if the Lease has changed meanwhile.

        The new leader's ``pod`` replaces the old one among the Lease's owners. The run owners, the Job or the service
        account, stay. The same patch also makes ``steps``.
        """
        # The patch replaces all owners. If this client knows no run owner, it takes the run owners that the Lease has
        # now.
        run_owners: tuple[Owner, ...] = self._leases.run_owners
        if not run_owners:
            run_owners = tuple(owner for owner in run.owners if owner.kind != "Pod")

        # The leader's pod is an owner. When it is deleted, the garbage collector changes the Lease, which wakes all.
        owners = (*run_owners, pod) if pod else run_owners
        return self._patch(
            unchanged(run),
            put(_HOLDER, holder),
            put("/metadata/ownerReferences", owners),
            # The note ``pod`` names the leader's pod. Readers take that pod for deleted once it is no longer an owner.
            # The note ``ttl`` counts from each write. Store what is left of it, so that this write does not extend it.
            # ``remaining`` is negative if the Lease has just expired, but a stored TTL must not be.
            *note(pod=pod.uid if pod else "", ttl=max(0.0, run.remaining)),
            *steps,
        )

    def _create(self) -> Lease | None:
        return self._leases.create(self._name, "run", Notes(ttl=FIRST_KEEP, run=self._leases.run_id))

    def _create_as_leader(self, node_id: str, ttl: float, keep: float) -> Lease | None:
        pod = self._pod
        notes = Notes(ttl=keep or FIRST_KEEP, run=self._leases.run_id, term=ttl, pod=pod.uid if pod else "")
        owners = (*self._leases.run_owners, pod) if pod else ()
        return self.mirror.saw(self._leases.create(self._name, "run", notes, holder=node_id, owners=owners))

    def _patch(self, *steps: Step) -> Lease | None:
        return self.mirror.saw(self._leases.patch(self._name, *steps))


def _can_sleep_through(run: Lease | None, node_ids: Collection[str], end_of_wait: float) -> bool:
    """Whether a waiting client may ignore the last write of the register, which is meant for another client's node.

    Such a write names that node in the annotation ``first``, and repeats its token in the annotation ``quiet``.
    """
    if run is None or not run.notes.token:  # the register is lost, which all nodes must learn
        return False
    is_quiet_write = run.notes.quiet == run.notes.token  # write() sets both if it is to wake only the node ``first``
    if not is_quiet_write:  # an ordinary write wakes all
        return False
    if not node_ids:  # a client without nodes only observes, and sees each write
        return False
    if run.notes.first in node_ids:  # the write is meant for a node of this client
        return False

    # Sleep on only while there is a leader and time is left. Without a leader, a node must wake to take over. And when
    # its time is up, a wait must return the current register.
    return bool(leader_of(run)) and monotonic() < end_of_wait


def answer_for(node_id: str, run: Lease | None, *, known: bool) -> KeepAliveAnswer:
    """Return what the run's Lease means for a node. ``known`` says whether the store has the node's record."""
    token = _token_of(run)
    leads = known and leader_of(run) == node_id
    return KeepAliveAnswer(known=known, leads=leads, lease_remaining=term_left(run), token=token)
