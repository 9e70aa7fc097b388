"""Calls python-etcd with deadlines, retries on other members, and clear errors.

python-etcd itself repeats writes whose answer was lost. So there is one client per member, without retries of its own,
and this module retries. A client that the caller passes keeps its settings.

python-etcd also closes a connection when its timeout is over. So our clients have a longer one, and make their calls in
a thread. A caller whose time is over only stops waiting.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from concurrent.futures import Future, wait
from random import SystemRandom
from time import monotonic, sleep
from typing import Any, TypeVar

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.backoff import Backoff
from rdzv_core.kit.dialling import in_thread
from rdzv_core.kit.forks import PerProcess
from rdzv_core.kit.patience import Patience

from ..gateway.cluster import Cluster
from ..gateway.cluster_id import check_cluster_id
from ..gateway.errors import Broken, EtcdError, broken_by, broken_by_page
from ..gateway.messages import MALFORMED
from ..gateway.refusals import Remedy, look_up
from ..options import LONGEST_CALL
from .library import python_etcd

_PAUSE = 0.05
_LONGEST_PAUSE = 0.5
_T = TypeVar("_T")

_NO_ANSWER = "no answer in time"
_NOT_JSON = "Bad response : "  # python-etcd puts this before the text of an answer
_V2_IS_OFF = (
    "this server does not serve the v2 API. Use the backend etcd-v3 (--rdzv-backend=etcd-v3), or start etcd 3.5 or "
    "older with --enable-v2; etcd 3.6 has no v2 API"
)


class _Clients(list[Any]):
    """The clients that we made for a cluster. They get their password and certificates from its files."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.files_version: object = None

    def load_files(self) -> object:
        """Read the files if they have changed. Return their version."""
        version = self.cluster.files_version()
        if version != self.files_version:
            try:
                context, password = self.cluster.ssl_context(), self.cluster.read_password()
            except EtcdError as error:
                raise RendezvousConnectionError(str(error), permanent=True, backend="etcd-v2") from error
            for client in self:
                client.username, client.password = self.cluster.user, password or None
                if context is not None:
                    client.http.connection_pool_kw["ssl_context"] = context
                    client.http.clear()
            self.files_version = version
        return version


def clients_of(cluster: Cluster) -> list[Any]:
    """Create one python-etcd client per member. Opens no connection.

    Raises:
        RendezvousConnectionError: python-etcd, or the file of a password or certificate, cannot be used.
    """
    etcd = python_etcd()
    from urllib3.util import Retry

    from .answers import POOLS

    clients = _Clients(cluster)
    for host, port in cluster.members:
        client = etcd.Client(
            host=f"[{host}]" if ":" in host else host,
            port=port,
            read_timeout=cluster.share,
            protocol="https" if cluster.tls else "http",
        )
        client.http.pool_classes_by_scheme = POOLS
        options = client.http.connection_pool_kw
        options["retries"] = Retry(total=None, connect=0, read=0, status=0, other=0, redirect=2)
        if cluster.tls:
            options["cert_reqs"] = "CERT_REQUIRED"
            options["assert_hostname"] = None if cluster.check_hostname else False
        clients.append(client)
    clients.load_files()
    return clients


class Access:
    """Calls the client that served the last call, and another one if it fails.

    Args:
        client: A python-etcd client of the caller's; or a list with one per member, which :meth:`close` closes.
    """

    def __init__(self, client: Any) -> None:
        self._closes_clients = isinstance(client, list)
        self._clients = list(client) if self._closes_clients else [client]
        self._present = SystemRandom().randrange(len(self._clients))
        self._own = client if isinstance(client, _Clients) else None
        timeout = self._own.cluster.timeout if self._own else self._clients[0].read_timeout
        self.timeout = min(timeout or LONGEST_CALL, LONGEST_CALL)
        """Seconds for one call, with its retries."""
        self.where = ",".join(each.base_uri for each in self._clients)
        self.patience = Patience(self._own.cluster.share if self._own else self.timeout)
        self._usable = PerProcess(self._without_connections)
        self._late: PerProcess[dict[int, Future[Any]]] = PerProcess(dict)  # by member

    def _without_connections(self) -> list[Any]:
        """Drop the idle connections of the clients: in a forked child they are the parent's."""
        for client in self._clients:
            client.http.clear()
        return self._clients

    def close(self) -> None:
        """Close the idle connections."""
        if self._closes_clients:
            self._without_connections()

    def call(
        self,
        what: str,
        call: Callable[[Any], _T],
        *,
        writes: bool = False,
        repeatable: bool = True,
        blocks: bool = False,
    ) -> _T:
        """Make a call, and return its result. If it is ``repeatable``, it must do no harm if it arrives twice.

        A call that ``blocks`` until an event has a timeout of its own.

        Raises:
            Refused: etcd refused the call.
            RendezvousConnectionError: No member answered in time, or etcd denied access.
        """
        deadline = monotonic() + self.timeout
        unsure = False
        backoff = Backoff(_PAUSE, _LONGEST_PAUSE)
        failed: set[int] = set()
        while True:
            member = self._present
            files_version = self._own and self._own.files_version
            try:
                client = self._usable.get()[member]
                answer = call(client) if blocks or self._own is None else self._try(call, client, member)
            except Exception as error:
                trouble = _trouble_of(error, tls=self._clients[member].protocol == "https")
                if trouble is None:
                    if _is_refusal(error):
                        raise Refused(unsure=unsure) from error
                    raise
                unsure = unsure or (writes and trouble.sent)
                if not unsure and self._own and self._own.load_files() != files_version and monotonic() < deadline:
                    continue  # the password or a certificate was renewed
                failed.add(member)
                hopeless = trouble.permanent and len(failed) == len(self._clients)
                pause = backoff.next() if len(failed) == len(self._clients) else 0.0
                self._present = (member + 1) % len(self._clients)
                if hopeless or (unsure and not repeatable) or monotonic() + pause >= deadline:
                    raise self._failed(what, trouble, unsure=unsure) from error
                sleep(pause)
            else:
                return answer

    def _try(self, call: Callable[[Any], _T], client: Any, member: int) -> _T:
        """Wait for a late answer of this member, and then call it."""
        late, deadline = self._late.get(), monotonic() + self.patience.timeout
        if member in late and not wait([late[member]], self.patience.timeout).done:
            raise Broken(_NO_ANSWER, sent=False)
        client._read_timeout = self.patience.silence  # python-etcd has no other way, for writes
        errors: list[Exception] = []
        answer: Future[_T] = in_thread(_answer_to, call, client, errors)
        if not self.patience.wait_for(answer, deadline):
            late[member] = answer
            raise Broken(_NO_ANSWER, sent=True)
        if not errors or _is_refusal(errors[0]):
            self._check_cluster_id(member)
        if errors:
            raise errors.pop()
        return answer.result()

    def _check_cluster_id(self, member: int) -> None:
        found = self._clients[member].expected_cluster_id or ""  # that of its last answer
        try:
            if self._own and re.fullmatch("[0-9a-f]+", found):
                check_cluster_id(self._own.cluster, member, int(found, 16))
        except EtcdError as error:
            raise RendezvousConnectionError(str(error), permanent=True, backend="etcd-v2") from error

    def read(self, what: str, key: str, **how: Any) -> Any:
        """Read a key or a directory, from a quorum; None if it does not exist."""
        try:
            return self.call(what, lambda client: checked(client.read(key, quorum=True, **how)))
        except Refused:
            return None

    def read_all(self, what: str, directory: str) -> list[Any]:
        """Read all keys below a directory."""
        found = self.read(what, directory, recursive=True)
        return [] if found is None else [leaf for leaf in found.leaves if not leaf.dir]

    def write(self, what: str, key: str, value: str | None, seconds: int | None, **condition: Any) -> Any:
        """Write a key. Return its new state."""
        return self.call(what, lambda client: checked(client.write(key, value, ttl=seconds, **condition)), writes=True)

    def delete(self, what: str, key: str, **condition: Any) -> None:
        """Delete a key or a directory."""
        self.call(what, lambda client: client.delete(key, **condition), writes=True)

    def _failed(self, what: str, trouble: Broken, *, unsure: bool) -> RendezvousConnectionError:
        advice = " The write may have been applied: read again before you retry." if unsure else ""
        return RendezvousConnectionError(
            f"Could not {what} at etcd {self.where}: {trouble.reason}.{advice}",
            maybe_applied=unsure,
            permanent=trouble.permanent,
            backend="etcd-v2",
        )


def checked(result: Any) -> Any:
    """Return python-etcd's result if its fields have the right types, which python-etcd does not check.

    Raises:
        TypeError: A field has another type.
    """
    for node in result.get_subtree():
        numbers = (node.modifiedIndex, node.createdIndex, node.ttl or 0)
        texts = (node.key, node.value or "")
        if not all(isinstance(number, int) for number in numbers) or not all(isinstance(text, str) for text in texts):
            raise TypeError(node)
    return result


class Refused(Exception):
    """etcd refused the call: the key is missing, exists already, or has another value.

    Attributes:
        unsure: Whether an earlier try of the call may have been applied.
    """

    def __init__(self, *, unsure: bool) -> None:
        super().__init__()
        self.unsure = unsure


def _answer_to(call: Callable[[Any], object], client: Any, errors: list[Exception]) -> Any:
    """Make the call. Raise only if etcd has not answered: a refusal shows its delay too.

    The caller takes the error from ``errors``. In the future it would form a cycle, and keep the caller's objects.
    """
    try:
        return call(client)
    except Exception as error:
        errors.append(error)
        if _is_refusal(error):
            return None
    raise ConnectionError


def _is_refusal(error: Exception) -> bool:
    import etcd

    return isinstance(error, (etcd.EtcdKeyError, etcd.EtcdCompareFailed))


def _trouble_of(error: Exception, *, tls: bool) -> Broken | None:
    """What the error means; None if it is an answer, or a bug."""
    import etcd
    from urllib3.exceptions import HTTPError

    if isinstance(error, Broken):
        return error
    if isinstance(error, etcd.EtcdInsufficientPermissions):
        return Broken(
            "user or password is wrong, or this user may not use these keys. Check RDZV_ETCD_USERNAME and "
            f"RDZV_ETCD_PASSWORD, and the role's permissions on the option key_prefix. It said: {error}",
            sent=False,
            permanent=True,
        )
    if isinstance(error, etcd.EtcdConnectionFailed):
        cause = getattr(error, "cause", None)
        return _broken(cause if isinstance(cause, Exception) else error, tls=tls)
    if isinstance(error, (HTTPError, OSError)):
        return _broken(error, tls=tls)
    if isinstance(error, (etcd.EtcdLeaderElectionInProgress, etcd.EtcdClusterIdChanged, etcd.EtcdWatcherCleared)):
        return Broken(str(error), sent=True)
    if isinstance(error, etcd.EtcdException) and not isinstance(error, (etcd.EtcdKeyError, etcd.EtcdValueError)):
        said = str(error)
        if "404 page not found" in said:
            return Broken(_V2_IS_OFF, sent=False, permanent=True)
        if said.startswith(_NOT_JSON):
            return broken_by_page(said.removeprefix(_NOT_JSON))
        if not isinstance(error, etcd.EtcdEventIndexCleared):
            known = look_up(said)
            return Broken(f"etcd says: {said}", sent=known is None or known.remedy is Remedy.NEXT_MEMBER_UNSURE)
    if isinstance(error, (*MALFORMED, RecursionError)) and not isinstance(error, etcd.EtcdException):
        return Broken("its answer is not in etcd's format", sent=True)
    return None


def _broken(error: Exception, *, tls: bool) -> Broken:
    from urllib3 import exceptions as theirs

    reason = getattr(error, "reason", None)
    inner = reason if isinstance(reason, Exception) else error
    never_there = (theirs.NewConnectionError, theirs.ConnectTimeoutError, theirs.NameResolutionError)
    sent = not isinstance(inner, (theirs.SSLError, *never_there))
    cause = _system_error(inner)
    if cause is None:
        return Broken(str(inner), sent=sent)
    return broken_by(cause, sent=sent, tls=tls)


def _system_error(error: BaseException | None) -> OSError | None:
    """Find the error of the operating system or of TLS inside the library's errors."""
    for _ in range(6):
        if error is None or isinstance(error, OSError):
            return error
        wrapped = next((part for part in error.args if isinstance(part, BaseException)), None)
        error = wrapped or error.__cause__ or error.__context__
    return None
