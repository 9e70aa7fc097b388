"""Logs in to etcd without overloading it.

etcd needs some 100 ms to check a password, and finishes the check even if the client has gone. If many nodes gave up
and asked again, none would get in. So a login runs in a thread of its own, and outlives the call that started it.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from time import monotonic

from rdzv_core.kit.backoff import Backoff

from .cluster import Cluster
from .errors import Broken, EtcdError

_TIMEOUTS = 100  # a login may take as long as so many calls: 5 minutes by default, enough for 3,000 nodes
_FIRST_PAUSE = 0.1
_LONGEST_PAUSE = 8.0


class LoginPending(Broken):
    """The member has not answered the login yet."""

    def __init__(self) -> None:
        super().__init__(
            "no answer in time to the login; if it is checking the passwords of many nodes, this one keeps its place",
            sent=False,
            has_advice=True,
        )


@dataclass(slots=True)
class _Attempt:
    """The last login on one member."""

    is_running: bool = False
    password: str = field(default="", repr=False)
    error: Broken | EtcdError | None = None
    retry_at: float = 0.0
    backoff: Backoff = field(default_factory=lambda: Backoff(_FIRST_PAUSE, _LONGEST_PAUSE))


class Login:
    """Holds the token of one client. At most one login runs on each member. Thread-safe.

    Args:
        authenticate: Takes a member, a password and a deadline, and returns a token.
    """

    def __init__(self, authenticate: Callable[[int, str, float], str]) -> None:
        self._authenticate = authenticate
        self._changed = threading.Condition()
        self._token: str | None = None
        self._attempts: defaultdict[int, _Attempt] = defaultdict(_Attempt)

    def is_needed(self, cluster: Cluster) -> bool:
        """Whether there is a user, and no token."""
        return cluster.user is not None and self._token is None

    def token(self, cluster: Cluster, member: int, deadline: float) -> str | None:
        """Return the token, None without a user. After a failed login, the same password waits for a growing pause.

        Raises:
            Broken: The member failed, or has not answered by ``deadline``.
            EtcdError: The password is refused, or cannot be read.
        """
        with self._changed:
            if not self.is_needed(cluster):
                return self._token
            attempt = self._attempts[member]
            if not attempt.is_running:
                password = cluster.read_password()
                if password != attempt.password or monotonic() >= attempt.retry_at:
                    arguments = (member, password, monotonic() + _TIMEOUTS * cluster.timeout)
                    threading.Thread(target=self._run, args=arguments, name="rdzv-etcd-login", daemon=True).start()
                    attempt.is_running, attempt.password, attempt.error = True, password, None
            self._changed.wait_for(lambda: self._token or not attempt.is_running, deadline - monotonic())
            if self._token is None:
                raise (attempt.error or LoginPending()).with_traceback(None)
            return self._token

    def forget(self, token: str) -> None:
        """Drop a token that etcd has refused."""
        with self._changed:
            if self._token == token:
                self._token = None

    def _run(self, member: int, password: str, deadline: float) -> None:
        token, was_checked = None, True
        error: Broken | EtcdError | None = None
        try:
            token = self._authenticate(member, password, deadline)
        except Broken as broken:
            was_checked = broken.sent
            error = Broken(
                broken.reason,
                sent=False,  # of the call itself
                permanent=broken.permanent,
                is_from_etcd=broken.is_from_etcd,
                has_advice=broken.has_advice,
            )
        except EtcdError as refusal:
            error = refusal
        finally:
            with self._changed:
                attempt = self._attempts[member]
                attempt.is_running, attempt.error = False, error
                if token is not None:
                    self._token, attempt.retry_at = token, 0.0
                    attempt.backoff.reset()
                elif was_checked:
                    attempt.retry_at = monotonic() + attempt.backoff.next()
                self._changed.notify_all()
