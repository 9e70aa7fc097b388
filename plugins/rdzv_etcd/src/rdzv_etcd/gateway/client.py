"""The client of a cluster: tries the members in turn, logs in, and keeps deadlines. Any thread may use it.

A call goes to the member that served the last one. If that member fails, the client moves on to the next, with all its
watches, until the call's time is up. So a call may reach etcd twice, and must do no harm then; :attr:`TxnReply.unsure`
says whether it may have. A forked child opens its own connections.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing, nullcontext, suppress
from dataclasses import replace
from functools import partial
from random import SystemRandom
from time import monotonic
from typing import Any, TypeVar

from rdzv_core.backend import Unpicklable
from rdzv_core.kit.backoff import Backoff
from rdzv_core.kit.forks import PerProcess
from rdzv_core.kit.http import Connection
from rdzv_core.kit.patience import Patience, insisting, waiting_until

from .cluster import Cluster, host_and_port
from .cluster_id import check_cluster_id, cluster_id_in
from .errors import Broken, EtcdError, Refusal, broken_by, broken_by_page
from .leases import LONGEST_LEASE, new_lease_id
from .login import Login, LoginPending
from .messages import MALFORMED, Json, Range, RangeReply, Txn, TxnReply, number, revision_in, text
from .pool import Pool
from .refusals import Remedy
from .watch import Watch

_FIRST_PAUSE = 0.03
_LONGEST_PAUSE = 0.5
_LOGIN_TIMEOUTS = 4  # a call that waits for a login may take so many times as long
_SMALL_READ = b'{"key":"AA==","count_only":true,"serializable":true}'  # the member answers it alone
_SPREAD = 8  # a login waits for up to so many times the delay of a busy member
_TRIES = 5
_LONGEST_TEXT = 1000  # characters of an error of etcd that are shown
_TOKEN = re.compile(r"[!-~]+")
_PATHS = ("/v3", "/v3beta")  # etcd 3.3 has only the second
_NEEDS_LEADER = {"Grpc-Metadata-Hasleader": "true"}  # a member that is cut off then refuses calls, and ends watches
_T = TypeVar("_T")


class Usage:
    """Counts the requests and bytes of one client."""

    def __init__(self) -> None:
        self.calls = 0
        """Requests, including logins and watches."""
        self.sent = 0
        """Bytes in the bodies of requests."""
        self.received = 0
        """Bytes in the bodies of answers, without those of watches."""


class Gateway(Unpicklable):
    """A client of etcd's v3 API over its JSON gateway. Connects at the first call.

    Args:
        cluster: The members and credentials.
        login_wait: Seconds that a call may wait for a login, if its caller does not retry.
    """

    def __init__(self, cluster: Cluster, *, login_wait: float = 0.0) -> None:
        self._login_wait = login_wait
        self.cluster = cluster
        self.usage = Usage()
        self.patience = patience = Patience(cluster.share)
        self._path = ""
        self._logins = PerProcess(lambda: Login(self._authenticate, self._await_calm))
        self._pools = PerProcess(lambda: Pool(cluster, patience))

    @property
    def _login(self) -> Login:
        return self._logins.get()

    @property
    def _pool(self) -> Pool:
        return self._pools.get()

    # -- calls

    def range(self, what: str, range: Range) -> tuple[RangeReply, int]:
        """Read keys. Return them, and the revision of the store."""

        def read(json: Json) -> tuple[RangeReply, int]:
            return RangeReply.read(json), revision_in(json)

        return self._call(what, "kv/range", range.json(), read, writes=False)[0]

    def txn(self, what: str, txn: Txn, *, writes: bool = True, repeatable: bool = True) -> TxnReply:
        """Run a transaction.

        Args:
            what: What the call does, for errors.
            txn: The transaction.
            writes: Whether it may change anything.
            repeatable: Whether it does no harm if it arrives twice. If not, a lost answer is an error.
        """
        reply, unsure = self._call(
            what, "kv/txn", txn.json(), partial(TxnReply.read, txn), writes=writes, repeatable=repeatable
        )
        return replace(reply, unsure=unsure)

    def grant(self, what: str, seconds: int) -> int:
        """Create a lease and return its id, which contains its length (:func:`seconds_of`).

        The length is at most :data:`LONGEST_LEASE`. etcd extends very short leases, to some 2 s with its default
        election timeout.
        """
        seconds = min(seconds, LONGEST_LEASE)
        for tries_left in reversed(range(_TRIES)):
            lease = new_lease_id(seconds)
            try:
                self._call(what, "lease/grant", {"TTL": str(seconds), "ID": str(lease)}, bool, writes=True)
            except _RepeatedRefusal as refusal:
                if refusal.refusal.lease_exists:
                    return lease  # the answer to an earlier try was lost
                raise refusal.refusal from None
            except Refusal as refusal:
                if not refusal.lease_exists or not tries_left:
                    raise
            else:
                break
        return lease

    def keep_alive(self, what: str, lease: int) -> bool:
        """Renew a lease. False if it has expired."""

        def read(json: Json) -> bool:
            return number(json.get("result", {}).get("TTL", 0)) > 0

        return self._call(what, "lease/keepalive", {"ID": str(lease)}, read, writes=True)[0]

    def time_to_live(self, what: str, lease: int) -> int | None:
        """Return the whole seconds until a lease expires; None if it has."""
        body = {"ID": str(lease)}
        left, _ = self._call(what, "kv/lease/timetolive", body, lambda json: int(json.get("TTL", 0)), writes=False)
        return None if left < 0 else left

    def version(self, what: str) -> str:
        """Return the version of the member in use."""

        def ask_without_login(member: int, deadline: float) -> str:
            reply = _understood(self._exchange(member, "/version", b"", None, deadline))
            return _read(lambda json: str(json["etcdserver"]), reply)

        try:
            return self._call(what, "maintenance/status", {}, lambda json: str(json["version"]), writes=False)[0]
        except Refusal:  # some versions give their status to root only
            return self._with_members(what, ask_without_login, writes=False)[0]

    def members(self, what: str) -> tuple[int, int]:
        """Return the number of members that vote, and of learners."""

        def read(json: Json) -> tuple[int, int]:
            learners = sum(bool(member.get("isLearner")) for member in json["members"])
            return len(json["members"]) - learners, learners

        return self._call(what, "cluster/member/list", {}, read, writes=False)[0]

    def watch(self, what: str, key: bytes, end: bytes, revision: int, *, within: float | None = None) -> Watch:
        """Watch the keys from ``key`` up to ``end``, starting at ``revision``.

        With ``within``, try only once, for so many seconds. The member stays in use if that fails.
        """
        body = {"create_request": {"key": text(key), "range_end": text(end), "start_revision": str(revision)}}
        open_watch = partial(self._open_watch, json.dumps(body, separators=(",", ":")).encode())
        if within is None:
            return self._with_members(what, open_watch, writes=False)[0]
        try:
            with waiting_until(-math.inf):  # a store must find out soon that it has to poll
                return open_watch(self._pool.member, monotonic() + within)
        except Broken as broken:
            raise EtcdError(broken.reason) from broken

    def unwatch(self, watch: Watch) -> None:
        """Close a watch."""
        self._pool.close_watch(watch)

    def close(self) -> None:
        """Close all connections and wake the threads that wait on them. Idempotent."""
        self._pool.close()

    def pause(self, seconds: float) -> None:
        """Wait, but return early when the client is closed."""
        self._pool.pause(seconds)

    # -- one call, on one member after the other

    def _call(
        self,
        what: str,
        method: str,
        body: Mapping[str, Any],
        read: Callable[[Json], _T],
        *,
        writes: bool,
        repeatable: bool = True,
    ) -> tuple[_T, bool]:
        data = json.dumps(body, separators=(",", ":")).encode()

        def ask(member: int, deadline: float) -> _T:
            with nullcontext() if repeatable else insisting():
                return _read(read, self._ask(member, method, data, deadline))

        return self._with_members(what, ask, writes=writes, repeatable=repeatable)

    def _with_members(
        self, what: str, attempt: Callable[[int, float], _T], *, writes: bool, repeatable: bool = True
    ) -> tuple[_T, bool]:
        """Try members until one succeeds. Return its result, and whether an earlier try may have been applied."""
        members = len(self.cluster.members)
        deadline = monotonic() + self.cluster.timeout
        latest = monotonic() + max(_LOGIN_TIMEOUTS * self.cluster.timeout, self._login_wait)
        failures: dict[int, Broken] = {}
        unsure = False
        backoff = Backoff(_FIRST_PAUSE, _LONGEST_PAUSE)
        while True:
            self._pool.check_open()
            member = self._pool.member
            try:
                if self._login.is_needed(self.cluster):
                    self._wait_for_login(member, min(deadline, monotonic() + self.cluster.share))
                    deadline = min(latest, monotonic() + self.cluster.timeout)
                return attempt(member, min(deadline, monotonic() + self.cluster.share)), unsure
            except Broken as broken:
                if isinstance(broken, LoginPending):
                    deadline = min(latest, monotonic() + self.cluster.timeout)
                failures[member] = broken
                unsure = unsure or (writes and broken.sent)
                if unsure:  # a store waits: only this call can find out whether its write was applied
                    deadline = max(deadline, self.patience.end)
                hopeless = len(failures) == members and all(b.permanent for b in failures.values())
                wait = backoff.next() if len(failures) == members else 0.0
                self._pool.leave(member, broken)
                if hopeless or (unsure and not repeatable) or monotonic() + wait >= deadline:
                    raise self._failed(what, failures, unsure=unsure, hopeless=hopeless) from broken
                self.pause(wait)
            except Refusal as refusal:
                if unsure:
                    raise _RepeatedRefusal(refusal) from refusal
                raise self._refused(what, refusal) from refusal

    def _failed(self, what: str, failures: Mapping[int, Broken], *, unsure: bool, hopeless: bool) -> EtcdError:
        reasons = {broken.reason for broken in failures.values()}
        if len(reasons) == 1:
            why = reasons.pop()
        else:
            why = "; ".join(
                f"{host_and_port(self.cluster.members[member])}: {broken.reason}"
                for member, broken in sorted(failures.items())
            )
        said = f"Could not {what} at etcd {self.cluster}: {why}."
        if hopeless or any(broken.has_advice for broken in failures.values()):
            advice = ""
        elif unsure:
            advice = " The write may have been applied: read again before you retry."
        elif any(broken.is_from_etcd or broken.sent for broken in failures.values()):
            advice = " Nothing was changed. Check that the cluster has a quorum and is not overloaded."
        else:
            advice = (
                " Check that etcd runs there, that no firewall blocks this node, and that both ends use TLS or neither "
                "does."
            )
        return EtcdError(said + advice, maybe_applied=unsure, permanent=hopeless)

    def _refused(self, what: str, refusal: Refusal) -> Refusal:
        named = Refusal(refusal.code, refusal.said)
        named.args = (f"etcd at {self.cluster} refused to {what}: {refusal}",)
        return named

    # -- one try on one member

    def _ask(self, member: int, method: str, data: bytes, deadline: float) -> Any:
        reply = self._logged_in(member, deadline, lambda token: self._ask_with(member, method, data, token, deadline))
        check_cluster_id(self.cluster, member, cluster_id_in(reply))
        return reply

    def _logged_in(self, member: int, deadline: float, call: Callable[[str | None], _T]) -> _T:
        """Make a call with the token, and once more with a new one if etcd asks for that."""
        self._check_token(member, deadline)
        for _ in range(2):
            token = self._login.token(self.cluster, member, deadline)
            try:
                return call(token)
            except Refusal as refusal:
                if token is None or not refusal.wants_login:
                    raise
                self._login.forget(token)
        raise Broken("etcd says that the token it has just issued is invalid", sent=False, is_from_etcd=True)

    def _wait_for_login(self, member: int, deadline: float) -> None:
        if self._login.is_running(member):
            self._login.check_login(member, self.patience.reconnect, partial(self._time_read, member, None))
        else:
            self._reach(member, deadline)  # a member that cannot be reached gets no extra time
        self._login.token(self.cluster, member, deadline)

    def _check_token(self, member: int, deadline: float) -> None:
        """If the member is silent, find out whether the token is the cause."""
        if (token := self._login.token(self.cluster, member, deadline)) is None:
            return
        self._reach(member, deadline)
        if self._pool.is_silent(member):
            self._login.check_token(token, self.patience.silence, partial(self._time_read, member))
            if monotonic() >= deadline:
                raise Broken("no answer in time", sent=False, is_busy=True)

    def _await_calm(self, member: int, deadline: float) -> None:
        """Pause at random while the member answers slowly. Equal delays are those of the way, and not of a queue."""
        seconds = self._reach(member, deadline)
        while seconds > self.cluster.timeout / 2 and (left := deadline - monotonic()) > 0:
            self.pause(min(left, SystemRandom().uniform(0, _SPREAD * min(seconds, 2 * self.cluster.timeout))))
            self._pool.check_open()
            before, seconds = seconds, self._time_read(member, None)
            if seconds < math.inf and math.isclose(seconds, before, rel_tol=0.05):
                return

    def _reach(self, member: int, deadline: float) -> float:
        """Wait until a connection can take a request. Return the seconds of its last answer, or of its handshake."""
        with self._pool.borrow(member, deadline) as connection:
            return connection.took

    def _time_read(self, member: int, token: str | None) -> float:
        """Return the seconds until the member answers a small read, or refuses it; infinity if it does not in time.

        Raises:
            Broken: It has failed in another way.
        """
        began = monotonic()
        try:
            with suppress(Refusal), waiting_until(-math.inf):
                self._ask_with(member, "kv/range", _SMALL_READ, token, began + self.cluster.timeout)
        except Broken as broken:
            if not broken.is_busy:
                raise Broken(broken.reason, sent=False, is_from_etcd=broken.is_from_etcd) from broken
            return math.inf
        return monotonic() - began

    def _authenticate(self, member: int, password: str, deadline: float) -> str:
        data = json.dumps({"name": self.cluster.user, "password": password}).encode()
        return _read(_token_in, self._ask_with(member, "auth/authenticate", data, None, deadline))

    def _ask_with(self, member: int, method: str, data: bytes, token: str | None, deadline: float) -> Any:
        for path in (self._path,) if self._path else _PATHS:
            answer = self._exchange(member, f"{path}/{method}", data, token, deadline)
            if (
                answer.status == 404
                and not self._path
                and not (isinstance(answer.json, dict) and "code" in answer.json)
            ):
                continue
            reply = _understood(answer)
            self._path = path
            self._pool.note_answer(member)
            return reply
        raise Broken(
            "it does not serve etcd's v3 API as JSON. etcd 3.3 and newer do, unless started with "
            "--enable-grpc-gateway=false",
            sent=False,
            permanent=True,
        )

    def _exchange(self, member: int, path: str, data: bytes, token: str | None, deadline: float) -> _Answer:
        with self._pool.borrow(member, min(deadline, monotonic() + self.cluster.share)) as connection:
            answer = _Answer(_post(connection, path, data, token, deadline), connection.read_body(deadline))
        if token is not None:
            self._login.note_answer(has_worked=answer.status == 200)
        self.usage.calls += 1
        self.usage.sent += len(data)
        self.usage.received += len(answer.body)
        return answer

    def _open_watch(self, data: bytes, member: int, deadline: float) -> Watch:
        if not self._path:  # the answer to a watch does not show which path exists
            self._ask(member, "kv/range", _SMALL_READ, deadline)

        def open_with(token: str | None) -> Watch:
            connection = self._pool.connect(member, deadline)
            with ExitStack() as unless_begun:
                watch = unless_begun.enter_context(closing(Watch(connection, member)))
                try:
                    if (status := _post(connection, f"{self._path}/watch", data, token, deadline)) != 200:
                        _understood(_Answer(status, connection.read_body(deadline)))
                except OSError as error:
                    raise broken_by(error, sent=True, tls=self.cluster.tls) from error
                watch.begin(deadline)
                unless_begun.pop_all()
            return watch

        watch = self._logged_in(member, deadline, open_with)
        self.usage.calls += 1
        self.usage.sent += len(data)
        self._pool.add_watch(watch)
        return watch


class _RepeatedRefusal(EtcdError):
    """A retry was refused, perhaps because the first try was applied."""

    def __init__(self, refusal: Refusal) -> None:
        super().__init__(
            f"{refusal}. This was a retry, and the first try may have been applied: read again before you retry.",
            maybe_applied=True,
            permanent=refusal.permanent,
        )
        self.refusal = refusal


class _Answer:
    """A member's answer. ``json`` is None if the body is not JSON."""

    def __init__(self, status: int, body: bytes) -> None:
        self.status, self.body = status, body
        self.json: Any = None
        with suppress(ValueError, RecursionError):
            self.json = json.loads(body)


def _post(connection: Connection, path: str, body: bytes, token: str | None, deadline: float) -> int:
    """Send a request, GET if it has no body. Return the status of the answer."""
    headers = _NEEDS_LEADER if token is None else {**_NEEDS_LEADER, "Authorization": token}
    return connection.request("POST" if body else "GET", path, headers, body, deadline).status


def _read(read: Callable[[Json], _T], reply: Json) -> _T:
    try:
        return read(reply)
    except MALFORMED as error:
        raise Broken(
            "its answer is not in etcd's format; if it is not etcd, correct the endpoint",
            sent=True,
            has_advice=True,
        ) from error


def _token_in(reply: Json) -> str:
    token = reply["token"]
    if not _TOKEN.fullmatch(token):
        raise ValueError("a token with characters that HTTP does not allow")
    return str(token)


def _understood(answer: _Answer) -> Any:
    """Return the JSON of a successful answer.

    Raises:
        Refusal: etcd refused the call.
        Broken: A retry or another member may succeed, or this is not etcd.
    """
    reply = answer.json
    if answer.status == 200 and isinstance(reply, dict) and "error" not in reply:
        return reply
    if isinstance(reply, dict) and ("code" in reply or "error" in reply):
        # grpc-gateway 1 answers {error, message, code}, a stream {error: {grpc_code, message}}; 2 {code, message}.
        inner = reply.get("error")
        error: Mapping[str, Any] = inner if isinstance(inner, dict) else reply
        said = str(error.get("message") or error.get("error") or f"HTTP status {answer.status}")[:_LONGEST_TEXT]
        code = error.get("code", error.get("grpc_code", 2))
        refusal = Refusal(int(code) if isinstance(code, int) else 2, said)
        if refusal.is_temporary:
            advice = f" ({refusal.advice})" if refusal.advice else ""
            sent = refusal.remedy is Remedy.NEXT_MEMBER_UNSURE
            raise Broken(f"etcd says: {said}{advice}", sent=sent, is_from_etcd=True, is_busy=refusal.is_busy)
        raise refusal
    raise broken_by_page(answer.body.decode(errors="replace"), answer.status)
