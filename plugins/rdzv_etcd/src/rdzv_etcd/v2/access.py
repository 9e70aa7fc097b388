"""Calls python-etcd with deadlines, retries on other members, and clear errors.

python-etcd itself repeats writes whose answer was lost. So there is one client per member, without retries of its own,
and this module retries. A client that the caller passes keeps its settings.

python-etcd also closes a connection when its timeout is over. So our clients have a longer one, and make their calls in
a thread. A caller whose time is over only stops waiting.

Our *own clients* are those that this package has made from an endpoint.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from concurrent.futures import Future, wait
from random import SystemRandom
from time import monotonic, sleep
from typing import Any

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.backoff import Backoff
from rdzv_core.kit.dialling import NoThreadError, in_thread
from rdzv_core.kit.forks import PerProcess
from rdzv_core.kit.patience import Patience

from ..gateway.cluster_id import check_cluster_id
from ..gateway.errors import Broken, EtcdError
from ..options import LONGEST_CALL
from .library import ClusterClients, drop_connections, set_timeout
from .refusals import Refused, as_broken, is_refusal

_FIRST_PAUSE = 0.05
_LONGEST_PAUSE = 0.5

_NO_ANSWER = "no answer in time"


class Access:
    """Calls the client that served the last call, and another one if it fails.

    Args:
        client: A python-etcd client of the caller's; or a list with one per member, which :meth:`close` closes.
    """

    def __init__(self, client: Any) -> None:
        self._closes_clients = isinstance(client, list)  # a list has one client per member, and we close those
        self._clients = list(client) if self._closes_clients else [client]
        self._is_closed = False
        self._member = SystemRandom().randrange(len(self._clients))  # spreads nodes over members
        # Our own clients also know the cluster's settings and files. None if the caller has made the clients.
        self._own_clients = client if isinstance(client, ClusterClients) else None

        timeout = self._own_clients.cluster.timeout if self._own_clients else self._clients[0].read_timeout
        # A caller's client may have no timeout. LONGEST_CALL ends a call before etcd itself gives up on it.
        self.timeout = min(timeout or LONGEST_CALL, LONGEST_CALL)
        """Seconds for one call, with its retries."""
        self.where = ",".join(each.base_uri for each in self._clients)
        """The members' URLs, for errors."""
        seconds_per_try = self._own_clients.cluster.share if self._own_clients else self.timeout
        self.time_limits = Patience(seconds_per_try)
        """Those of one try. They grow while etcd is slow."""

        # The first use in each process drops the clients' idle connections.
        self._clients_of_process = PerProcess(self._drop_connections)
        # For each member, the last call that was still running when its caller stopped waiting.
        self._late_calls: PerProcess[dict[int, Future[Any]]] = PerProcess(dict)

    def _drop_connections(self) -> list[Any]:
        """Drop the idle connections, which in a forked child are the parent's. Return the clients."""
        for client in self._clients:
            drop_connections(client)
        return self._clients

    def close(self) -> None:
        """Close the idle connections, and that of each call that ends later."""
        self._is_closed = True
        if self._closes_clients:
            self._drop_connections()

    def call[T](
        self,
        what: str,
        call: Callable[[Any], T],
        *,
        writes: bool = False,
        repeatable: bool = True,
        blocks: bool = False,
    ) -> T:
        """Make a call on one member after the other, until it succeeds or the time is over. Return its result.

        Args:
            what: What the call does, for errors.
            call: Takes a python-etcd client, and sends the request.
            writes: Whether the call may change anything.
            repeatable: Whether it does no harm if it arrives twice. If not, a lost answer is an error.
            blocks: Whether it waits for an event. Such a call sets a timeout of its own.

        Raises:
            Refused: etcd refused the call.
            RendezvousConnectionError: No member answered in time, or etcd denied access.
        """
        deadline = monotonic() + self.timeout
        maybe_applied = False
        backoff = Backoff(_FIRST_PAUSE, _LONGEST_PAUSE)
        failed: set[int] = set()
        while True:
            member = self._member
            # Remember with which version of the password and certificate files this try is made.
            files_version = self._own_clients.files_version if self._own_clients else None
            try:
                client = self._clients_of_process.get()[member]
                if blocks or self._own_clients is None:  # the call, or the caller's client, has a timeout of its own
                    return call(client)
                return self._call_in_thread(call, client, member)
            except Exception as error:
                broken = as_broken(error, tls=self._clients[member].protocol == "https")
                if broken is None:  # the member has not failed: this is etcd's answer about a key, or a bug
                    if is_refusal(error):
                        raise Refused(maybe_applied=maybe_applied) from error
                    raise

                if writes and broken.sent:
                    maybe_applied = True
                # If the password or a certificate was renewed since this try began, the same member may accept it now.
                has_new_credentials = not maybe_applied and self._reload_files(files_version)
                if has_new_credentials and monotonic() < deadline:
                    continue

                # A member that has not failed yet is tried at once.
                failed.add(member)
                have_all_failed = len(failed) == len(self._clients)
                pause = backoff.next() if have_all_failed else 0.0
                self._member = (member + 1) % len(self._clients)

                hopeless = have_all_failed and broken.permanent
                might_apply_twice = maybe_applied and not repeatable
                may_retry = not (hopeless or might_apply_twice)
                if not may_retry or monotonic() + pause >= deadline:
                    raise self._failure_error(what, broken, maybe_applied=maybe_applied) from error
                sleep(pause)
            finally:
                # A node's threads may make a last call after close(). An EtcdStore with the same clients would keep
                # that connection for ever.
                if self._is_closed:
                    self.close()

    def _reload_files(self, used_version: object) -> bool:
        """Load the password and the certificates. Return whether they were renewed since ``used_version``."""
        if not self._own_clients:
            return False
        return self._own_clients.load_files() != used_version

    def _call_in_thread[T](self, call: Callable[[Any], T], client: Any, member: int) -> T:
        """Make one try on a member, and wait for it until the timeout."""
        late = self._late_calls.get()
        deadline = monotonic() + self.time_limits.timeout

        # First wait for this member's late call. More requests would make an overloaded server worse.
        if member in late:
            ended = wait([late[member]], self.time_limits.timeout).done
            if not ended:
                raise Broken(_NO_ANSWER, sent=False)

        # python-etcd gets the longer time after which a connection counts as dead, so it keeps waiting after we stop.
        set_timeout(client, self.time_limits.silence)
        errors: list[Exception] = []  # _run_call() puts the call's error here
        answer: Future[T] = in_thread(_run_call, call, client, errors)
        if answer.done() and isinstance(answer.exception(), NoThreadError):
            raise Broken(str(answer.exception()), sent=False, has_advice=True)

        has_ended = self.time_limits.wait_for(answer, deadline)  # waits beyond the deadline if etcd has been slow
        if not has_ended:
            late[member] = answer
            raise Broken(_NO_ANSWER, sent=True)

        # Each answer of etcd, even a refusal, names its cluster. Make sure that all members are in the same one.
        has_etcd_answered = not errors or is_refusal(errors[0])
        if has_etcd_answered:
            self._check_cluster_id(member)
        if errors:
            raise errors.pop()
        return answer.result()

    def _check_cluster_id(self, member: int) -> None:
        found = self._clients[member].expected_cluster_id or ""  # that of its last answer
        if not self._own_clients or not re.fullmatch("[0-9a-f]+", found):
            return
        try:
            check_cluster_id(self._own_clients.cluster, member, int(found, 16))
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

    def _failure_error(self, what: str, broken: Broken, *, maybe_applied: bool) -> RendezvousConnectionError:
        advice = " The write may have been applied: read again before you retry." if maybe_applied else ""
        return RendezvousConnectionError(
            f"Could not {what} at etcd {self.where}: {broken.reason}.{advice}",
            maybe_applied=maybe_applied,
            permanent=broken.permanent,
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
        if not all(isinstance(number, int) for number in numbers):
            raise TypeError(node)
        if not all(isinstance(text, str) for text in texts):
            raise TypeError(node)
    return result


def index_in(error: Any, default: int = 0) -> int:
    """Return etcd's index, its count of all writes, from an error of python-etcd."""
    payload = error.payload or {}
    return int(payload.get("index", default))


def _run_call(call: Callable[[Any], object], client: Any, errors: list[Exception]) -> Any:
    """Make the call, and append its error to ``errors``. In the ``Future``, the error would form a reference cycle.

    ``Patience`` measures etcd's delay only on calls that return. A refusal is an answer of etcd too, so it returns
    None. Any other error raises a bare ``ConnectionError``.
    """
    try:
        return call(client)
    except Exception as error:
        errors.append(error)
        if is_refusal(error):
            return None
    raise ConnectionError
