"""The client of a cluster: tries the members in turn, logs in, and keeps deadlines. Any thread may use it.

A call goes to the member that served the last one. If that member fails, the client moves on to the next, with all its
watches, until the call's time is up. So a call may reach etcd twice, and must do no harm then;
:attr:`TxnReply.maybe_applied` says whether it may have. A forked child opens its own connections.

Each try on a member may use only a share of the call's time. Here, the *token* is what a login returns. It goes with
each request.

A torch store makes its calls within ``waiting_until(end)``, which lets them wait until the store's own, longer timeout.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from random import SystemRandom
from time import monotonic
from typing import Any

from rdzv_core.backend import Unpicklable
from rdzv_core.kit.backoff import Backoff
from rdzv_core.kit.forks import PerProcess
from rdzv_core.kit.http import Connection
from rdzv_core.kit.patience import Patience, insisting, waiting_until

from .answers import Answer, parse_reply
from .cluster import Cluster, host_and_port
from .cluster_id import check_cluster_id, cluster_id_in
from .errors import Broken, EtcdError, Refusal, broken_by
from .leases import LONGEST_LEASE, new_lease_id
from .login import Login, LoginPending
from .messages import Json, Range, RangeReply, Txn, TxnReply, number, revision_in, text
from .pool import Pool
from .watch import Watch

_FIRST_PAUSE = 0.03
_LONGEST_PAUSE = 0.5
_LOGIN_TIMEOUTS = 4  # a call that waits for a login may take so many times as long
_SMALL_READ = b'{"key":"AA==","count_only":true,"serializable":true}'  # the member answers it alone
_LOGIN_SPREAD = 8  # the pause before a login is at most so many times as long as a busy member needs for an answer
# A member counts as busy if an answer takes more than this share of a call's time. The exact values are margins.
_BUSY_SHARE = 1 / 2
_LONGEST_DELAY_TIMEOUTS = 2  # a delay counts as at most so many times a call's time
_SAME_DELAY_TOLERANCE = 0.05  # two delays that differ by less than this share count as equal
_GRANT_TRIES = 5  # to find a free id for a lease
_NO_EXTRA_TIME = -math.inf  # for waiting_until: the long timeout of a torch store does not apply
_TOKEN = re.compile(r"[!-~]+")  # printable ASCII
_PATHS = ("/v3", "/v3beta")  # etcd 3.3 has only the second
_NEEDS_LEADER = {"Grpc-Metadata-Hasleader": "true"}  # a member that is cut off then refuses calls, and ends watches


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
        patience = Patience(cluster.share)
        self.patience = patience
        self._path = ""  # the one of _PATHS that this etcd serves, once that is known
        self._logins = PerProcess(lambda: Login(self._authenticate, self._wait_while_busy))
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

        return self._call(what, "kv/range", range.json(), read, writes=False)

    def txn(self, what: str, txn: Txn, *, writes: bool = True, repeatable: bool = True) -> TxnReply:
        """Run a transaction.

        Args:
            what: What the call does, for errors.
            txn: The transaction.
            writes: Whether it may change anything.
            repeatable: Whether it does no harm if it arrives twice. If not, a lost answer is an error.
        """
        reply, maybe_applied = self._call_with_retries(
            what, "kv/txn", txn.json(), partial(TxnReply.read, txn), writes=writes, repeatable=repeatable
        )
        return replace(reply, maybe_applied=maybe_applied)

    def grant(self, what: str, seconds: int) -> int:
        """Create a lease and return its id, which contains its length (:func:`seconds_of`).

        The length is at most :data:`LONGEST_LEASE`. etcd extends very short leases, to some 2 s with its default
        election timeout.
        """
        seconds = min(seconds, LONGEST_LEASE)
        for tries_left in reversed(range(_GRANT_TRIES)):
            lease = new_lease_id(seconds)
            request = {"TTL": str(seconds), "ID": str(lease)}
            try:
                self._call(what, "lease/grant", request, read=lambda _: None, writes=True)
            except _RepeatedRefusal as repeated:  # etcd has refused a retry, after the answer to a try was lost
                if repeated.refusal.lease_exists:
                    return lease  # an earlier try of this call has created the lease, and its answer was lost
                raise repeated.refusal from None
            except Refusal as refusal:  # no earlier try of this call can have created the lease
                if refusal.lease_exists and tries_left:
                    continue  # another client has chosen the same id
                raise
            break
        return lease

    def keep_alive(self, what: str, lease: int) -> bool:
        """Renew a lease. False if it has expired."""

        def read(json: Json) -> bool:
            return number(json.get("result", {}).get("TTL", 0)) > 0

        return self._call(what, "lease/keepalive", {"ID": str(lease)}, read, writes=True)

    def time_to_live(self, what: str, lease: int) -> int | None:
        """Return the whole seconds until a lease expires; None if it has."""
        body = {"ID": str(lease)}
        left = self._call(what, "kv/lease/timetolive", body, lambda json: int(json.get("TTL", 0)), writes=False)
        return None if left < 0 else left  # etcd answers -1 for an expired lease

    def version(self, what: str) -> str:
        """Return the version of the member in use."""

        def ask_without_login(member: int, deadline: float) -> str:
            answer = self._exchange(member, "/version", data=b"", token=None, deadline=deadline)  # no data: a GET
            reply = answer.json_or_raise()
            return parse_reply(lambda json: str(json["etcdserver"]), reply)

        try:
            return self._call(what, "maintenance/status", body={}, read=lambda json: str(json["version"]), writes=False)
        except Refusal:  # some versions give their status to root only
            version, _ = self._try_members(what, ask_without_login, writes=False)
            return version

    def members(self, what: str) -> tuple[int, int]:
        """Return the number of members that vote, and of learners."""

        def read(json: Json) -> tuple[int, int]:
            learners = [member for member in json["members"] if member.get("isLearner")]
            return len(json["members"]) - len(learners), len(learners)

        return self._call(what, "cluster/member/list", body={}, read=read, writes=False)

    def watch(self, what: str, key: bytes, end: bytes, revision: int, *, within: float | None = None) -> Watch:
        """Watch the keys from ``key`` up to ``end``, starting at ``revision``.

        Without ``within``, try one member after the other. With it, try only the member in use, once, for so many
        seconds; a failure then does not move the client to another member.
        """
        body = {"create_request": {"key": text(key), "range_end": text(end), "start_revision": str(revision)}}
        open_watch = partial(self._open_watch, _encode(body))
        if within is None:
            watch, _ = self._try_members(what, open_watch, writes=False)
            return watch

        try:
            with waiting_until(_NO_EXTRA_TIME):  # a torch store must find out soon that it has to poll instead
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

    def _call[T](self, what: str, method: str, body: Json, read: Callable[[Json], T], *, writes: bool) -> T:
        """Call a method of the API, and return what ``read`` makes of its answer."""
        result, _ = self._call_with_retries(what, method, body, read, writes=writes, repeatable=True)
        return result

    def _call_with_retries[T](
        self, what: str, method: str, body: Json, read: Callable[[Json], T], *, writes: bool, repeatable: bool
    ) -> tuple[T, bool]:
        """Like :meth:`_call`, but also return whether an earlier try may have been applied."""
        data = _encode(body)

        def ask(member: int, deadline: float) -> T:
            # A call that must not be sent again keeps waiting, even on a silent connection.
            with nullcontext() if repeatable else insisting():
                return parse_reply(read, self._ask(member, method, data, deadline))

        return self._try_members(what, ask, writes=writes, repeatable=repeatable)

    def _try_members[T](
        self, what: str, attempt: Callable[[int, float], T], *, writes: bool, repeatable: bool = True
    ) -> tuple[T, bool]:
        """Try etcd's servers until one succeeds. Return its result, and whether an earlier try may have been applied.

        ``attempt`` takes a server's index and a deadline. That deadline is a share of the call's time, so that the
        other servers get their turn.
        """
        deadline = monotonic() + self.cluster.timeout
        # A login is slow, so the call's time starts again after each wait for it, but only up to this limit.
        latest_deadline = monotonic() + max(_LOGIN_TIMEOUTS * self.cluster.timeout, self._login_wait)
        failures: dict[int, Broken] = {}
        maybe_applied = False
        backoff = Backoff(_FIRST_PAUSE, _LONGEST_PAUSE)
        while True:
            self._pool.check_open()
            member = self._pool.member
            try:
                if self._login.is_needed(self.cluster):
                    self._wait_for_login(member, self._end_of_share(deadline))
                    deadline = min(latest_deadline, monotonic() + self.cluster.timeout)
                return attempt(member, self._end_of_share(deadline)), maybe_applied
            except Broken as broken:
                failures[member] = broken
                if isinstance(broken, LoginPending):  # the member has not answered the login yet
                    deadline = min(latest_deadline, monotonic() + self.cluster.timeout)
                if writes and broken.sent:
                    maybe_applied = True
                if maybe_applied:
                    # Only this call can find out whether its write was applied. So if the caller is a torch store,
                    # keep trying for all the time that the store has.
                    deadline = max(deadline, self.patience.end)

                # A member that has not failed yet is tried at once.
                have_all_failed = len(failures) == len(self.cluster.members)
                pause = backoff.next() if have_all_failed else 0.0
                self._pool.switch_away_from(member, broken)

                hopeless = have_all_failed and all(failure.permanent for failure in failures.values())
                might_apply_twice = maybe_applied and not repeatable
                may_retry = not (hopeless or might_apply_twice)
                if not may_retry or monotonic() + pause >= deadline:
                    raise self._failure_error(
                        what, failures, maybe_applied=maybe_applied, hopeless=hopeless
                    ) from broken
                self.pause(pause)
            except Refusal as refusal:
                if maybe_applied:  # the refusal may be the effect of our own earlier try
                    raise _RepeatedRefusal(refusal) from refusal
                raise self._add_context(what, refusal) from refusal

    def _end_of_share(self, deadline: float) -> float:
        """Return when a try that begins now must end, so that the other members get their turn."""
        return min(deadline, monotonic() + self.cluster.share)

    def _failure_error(
        self, what: str, failures: Mapping[int, Broken], *, maybe_applied: bool, hopeless: bool
    ) -> EtcdError:
        """Return the error of a call that gives up. It names the members only if their reasons differ."""
        reasons = {broken.reason for broken in failures.values()}
        if len(reasons) == 1:
            why = reasons.pop()
        else:
            why = "; ".join(
                f"{host_and_port(self.cluster.members[member])}: {broken.reason}"
                for member, broken in sorted(failures.items())
            )

        advice = _advice_after(failures.values(), maybe_applied=maybe_applied, hopeless=hopeless)
        return EtcdError(
            f"Could not {what} at etcd {self.cluster}: {why}.{advice}", maybe_applied=maybe_applied, permanent=hopeless
        )

    def _add_context(self, what: str, refusal: Refusal) -> Refusal:
        """Return the same refusal, with a message that names the cluster and the call."""
        named = Refusal(refusal.code, refusal.said)
        named.args = (f"etcd at {self.cluster} refused to {what}: {refusal}",)
        return named

    # -- one try on one member

    def _ask(self, member: int, method: str, data: bytes, deadline: float) -> Any:
        """Send a request with our token, and check that the answer is from our cluster."""

        def send(token: str | None) -> Any:
            return self._request(member, method, data, token, deadline)

        reply = self._call_with_token(member, deadline, send)
        check_cluster_id(self.cluster, member, cluster_id_in(reply))
        return reply

    def _call_with_token[T](self, member: int, deadline: float, call: Callable[[str | None], T]) -> T:
        """Make a call with the token, and once more with a new one if etcd asks for that."""
        self._check_token(member, deadline)
        for _ in range(2):  # with the present token, and with a new one
            token = self._login.token(self.cluster, member, deadline)
            try:
                return call(token)
            except Refusal as refusal:
                if token is None:  # there is no user, so we cannot log in
                    raise
                if not refusal.wants_login:
                    raise
                self._login.forget(token)
        raise Broken("etcd says that the token it has just issued is invalid", sent=False, is_from_etcd=True)

    def _wait_for_login(self, member: int, deadline: float) -> None:
        """Wait for the login that runs on this member, or start one."""
        if self._login.is_running(member):
            time_read = partial(self._time_read, member, token=None)
            self._login.give_up_if_lost(member, self.patience.reconnect, time_read)
        else:
            # Connect first, so that an unreachable member fails here, and does not get the extra time of a login.
            self._wait_for_connection(member, deadline)
        self._login.token(self.cluster, member, deadline)  # starts a login unless one runs, and waits for it

    def _check_token(self, member: int, deadline: float) -> None:
        """If the member is silent, check whether our token is the cause, and drop the token if so.

        An etcd that was restored from a snapshot does not answer a request whose token is newer than the snapshot.
        """
        token = self._login.token(self.cluster, member, deadline)
        if token is None:  # there is no user
            return

        self._wait_for_connection(member, deadline)
        if self._pool.is_silent(member):
            self._login.drop_if_ignored(token, self.patience.silence, partial(self._time_read, member))
            if monotonic() >= deadline:  # the check has used up this try, and the call itself was not sent
                raise Broken("no answer in time", sent=False, is_busy=True)

    def _wait_while_busy(self, member: int, deadline: float) -> None:
        """Delay a login while the member answers slowly. A busy etcd would check our password, and then fail the login.

        Return at ``deadline`` even if the member is still busy.
        """
        delay = self._wait_for_connection(member, deadline)  # the seconds that the member has needed to answer
        while delay > _BUSY_SHARE * self.cluster.timeout:
            time_left = deadline - monotonic()
            if time_left <= 0:
                return

            # The delay is infinite after a read without an answer, so it needs a limit.
            capped_delay = min(delay, _LONGEST_DELAY_TIMEOUTS * self.cluster.timeout)
            # The pause is random, so that the nodes do not come back together.
            pause = SystemRandom().uniform(0, _LOGIN_SPREAD * capped_delay)
            self.pause(min(time_left, pause))
            self._pool.check_open()

            # If two delays are nearly equal, the member is far away rather than busy, and waiting would not help.
            previous_delay = delay
            delay = self._time_read(member, token=None)
            has_answered = delay < math.inf
            if has_answered and math.isclose(delay, previous_delay, rel_tol=_SAME_DELAY_TOLERANCE):
                return

    def _wait_for_connection(self, member: int, deadline: float) -> float:
        """Wait until a connection can take a request. Return the seconds of its last answer, or of its handshake."""
        with self._pool.borrow(member, deadline) as connection:
            return connection.took

    def _time_read(self, member: int, token: str | None) -> float:
        """Return the seconds until the member answers a small read, or refuses it; infinity if it does not in time.

        Raises:
            Broken: The member has failed in another way than by being slow.
        """
        began = monotonic()
        try:
            with suppress(Refusal), waiting_until(_NO_EXTRA_TIME):
                self._request(member, "kv/range", _SMALL_READ, token, began + self.cluster.timeout)
        except Broken as broken:
            if broken.is_busy:  # a timeout, or etcd says that it is overloaded
                return math.inf
            # Only this read was sent. The call that waits for it was not, and must not count as possibly applied.
            raise Broken(broken.reason, sent=False, is_from_etcd=broken.is_from_etcd) from broken
        return monotonic() - began

    def _authenticate(self, member: int, password: str, deadline: float) -> str:
        data = json.dumps({"name": self.cluster.user, "password": password}).encode()
        reply = self._request(member, "auth/authenticate", data, token=None, deadline=deadline)
        return parse_reply(_token_in, reply)

    def _request(self, member: int, method: str, data: bytes, token: str | None, deadline: float) -> Any:
        """Send a request to the API, and return its JSON. Until a request has succeeded, try each of ``_PATHS``."""
        paths = (self._path,) if self._path else _PATHS
        for path in paths:
            answer = self._exchange(member, f"{path}/{method}", data, token, deadline)
            # Once we know the path, a 404 is only the error page of a proxy, and json_or_raise() reports it.
            if not self._path and answer.is_path_unknown:
                continue

            reply = answer.json_or_raise()
            self._path = path
            self._pool.note_answer(member)  # lets the pool clean up after earlier failures
            return reply

        raise Broken(
            "it does not serve etcd's v3 API as JSON. etcd 3.3 and newer do, unless started with "
            "--enable-grpc-gateway=false",
            sent=False,
            permanent=True,
        )

    def _exchange(self, member: int, path: str, data: bytes, token: str | None, deadline: float) -> Answer:
        """Send one HTTP request, and read its answer."""
        # Getting a connection may take only this member's share. The request itself may take until the deadline.
        with self._pool.borrow(member, self._end_of_share(deadline)) as connection:
            status = _send(connection, path, data, token, deadline)
            answer = Answer(status, connection.read_body(deadline))

        # The login tracks whether etcd still answers requests that carry its token.
        if token is not None:
            self._login.note_answer(has_worked=answer.status == 200)
        self.usage.calls += 1
        self.usage.sent += len(data)
        self.usage.received += len(answer.body)
        return answer

    def _open_watch(self, data: bytes, member: int, deadline: float) -> Watch:
        """Send the request ``data`` for a watch to one member, and wait until etcd has created the watch."""
        # The answer to a watch does not show which of _PATHS this etcd serves, so find that out with a read.
        if not self._path:
            self._ask(member, "kv/range", _SMALL_READ, deadline)  # sets self._path

        def open_with(token: str | None) -> Watch:
            connection = self._pool.connect(member, deadline)
            watch = Watch(connection, member)
            try:
                self._request_watch(connection, data, token, deadline)
                watch.begin(deadline)
            except BaseException:
                watch.close()
                raise
            return watch

        watch = self._call_with_token(member, deadline, open_with)
        self.usage.calls += 1
        self.usage.sent += len(data)
        self._pool.add_watch(watch)  # the pool ends it when its member fails, or when the client is closed
        return watch

    def _request_watch(self, connection: Connection, data: bytes, token: str | None, deadline: float) -> None:
        """Send the request for a watch. Read the body only after an error: the body of a working watch never ends."""
        try:
            status = _send(connection, f"{self._path}/watch", data, token, deadline)
            if status != 200:
                answer = Answer(status, connection.read_body(deadline))
                answer.json_or_raise()  # always raises with this status
        except OSError as error:
            raise broken_by(error, sent=True, tls=self.cluster.tls) from error


class _RepeatedRefusal(EtcdError):
    """A retry was refused, perhaps because the first try was applied."""

    def __init__(self, refusal: Refusal) -> None:
        super().__init__(
            f"{refusal}. This was a retry, and the first try may have been applied: read again before you retry.",
            maybe_applied=True,
            permanent=refusal.permanent,
        )
        self.refusal = refusal


def _advice_after(failures: Collection[Broken], *, maybe_applied: bool, hopeless: bool) -> str:
    """Return the sentences that end the error of a call, with a blank before them."""
    if hopeless or any(broken.has_advice for broken in failures):
        return ""  # the reasons say what to do
    if maybe_applied:
        return " The write may have been applied: read again before you retry."
    if any(broken.is_from_etcd or broken.sent for broken in failures):  # the network works
        return " Nothing was changed. Check that the cluster has a quorum and is not overloaded."
    return " Check that etcd runs there, that no firewall blocks this node, and that both ends use TLS or neither does."


def _encode(body: Json) -> bytes:
    return json.dumps(body, separators=(",", ":")).encode()


def _send(connection: Connection, path: str, body: bytes, token: str | None, deadline: float) -> int:
    """Send a request, GET if it has no body. Return the status of the answer."""
    headers = _NEEDS_LEADER if token is None else {**_NEEDS_LEADER, "Authorization": token}
    return connection.request("POST" if body else "GET", path, headers, body, deadline).status


def _token_in(reply: Json) -> str:
    token = reply["token"]
    if not _TOKEN.fullmatch(token):
        raise ValueError("a token with characters that HTTP does not allow")
    return str(token)
