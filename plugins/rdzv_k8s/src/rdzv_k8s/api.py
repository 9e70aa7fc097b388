"""Requests to the API server: connections, credentials, and the meaning of each refusal."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from datetime import datetime
from email.utils import parsedate_to_datetime
from time import monotonic
from typing import TypeVar

import msgspec

from rdzv_core.errors import RendezvousConnectionError
from rdzv_core.kit.http import Connection, Pool
from rdzv_core.kit.patience import Patience
from rdzv_core.kit.tls_errors import diagnose

from .objects import Status
from .target import Target

T = TypeVar("T")

METHODS = {"get": "GET", "list": "GET", "watch": "GET", "create": "POST", "patch": "PATCH", "delete": "DELETE"}
"""The verbs that the Role must allow for Leases, with their HTTP methods."""

_LONGEST_PAUSE = 60
"""The most seconds of a ``Retry-After`` that count."""
_ATTEMPTS = 20
_TOKEN_SECONDS = 60.0
"""How long to use a token before its file is read again. The kubelet replaces it minutes before its end."""


class ForbiddenError(RendezvousConnectionError):
    """The account lacks a right."""


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    """An answer of the server."""

    status: int
    headers: dict[bytes, bytes]
    body: bytes = b""
    stream: Connection | None = None
    """The connection of an accepted watch. The caller closes it."""

    @property
    def date(self) -> datetime | None:
        """The server's time, in whole seconds."""
        try:
            return parsedate_to_datetime(self.headers[b"date"].decode())
        except (KeyError, ValueError):
            return None


class Api:
    """A client of the API server, for any number of threads.

    Attributes:
        patience: The time limits. Its ``timeout`` is that of one request.
        requests: How many it has sent.
        closed: Set by :meth:`close`.
    """

    def __init__(self, target: Target, timeout: float) -> None:
        self.target = target
        self.patience = patience = Patience(timeout, is_balanced=True)
        self.requests = 0
        self.closed = threading.Event()
        address, credentials = target.endpoint.addresses[0], target.credentials

        def connect(end: float) -> Connection:
            return Connection(address, credentials.tls(), end, server_name=credentials.server_name, patience=patience)

        self._pool = Pool(connect, patience)
        self._paused_until = 0.0
        self._token: str | None = None
        self._token_due = 0.0
        self._accepted: set[str] = set()
        """The verbs that have worked. A refusal of one of these is not final: the server may be starting."""

    def call(self, verb: str, path: str, body: object = None) -> Answer | None:
        """Send a request. Return None if the object is missing, exists already, or fails a condition.

        Raises:
            RendezvousConnectionError: The server did not answer, or refused for another reason.
        """
        deadline, data = monotonic() + self.patience.timeout, b"" if body is None else msgspec.json.encode(body)
        while True:
            if self._paused_until >= deadline:
                raise self.error(f"is overloaded, and asks to wait for {self._paused_until - monotonic():.0f} s.")
            if self._paused_until > monotonic():
                self.closed.wait(self._paused_until - monotonic())
            if self.closed.is_set():
                raise self.error("cannot be asked: this client is closed.")
            answer = self._exchange(verb, path, data, deadline)
            if answer.status == 401:
                self.target.credentials.forget()
                self._pool.close_idle()  # they may have an old certificate
                self._token_due = 0.0
                answer = self._exchange(verb, path, data, deadline)
            pause = answer.headers.get(b"retry-after", b"")
            if answer.status == 429 or pause:
                self._paused_until = monotonic() + (min(max(float(pause), 1), _LONGEST_PAUSE) if pause.isdigit() else 1)
            if answer.status != 429:
                break
        if answer.status >= 300 and (refusal := self._refusal(verb, answer)):
            raise refusal
        self._accepted.add(verb)
        return answer if answer.status < 300 else None

    def decode(self, answer: Answer | None, kind: type[T]) -> T:
        """Read the body of an answer that must have one."""
        try:
            return msgspec.json.decode(answer.body if answer else b"", type=kind, strict=False)
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise self.error(f"does not answer as Kubernetes does ({error}).", maybe_applied=True) from error

    def attempts(self) -> Iterator[int]:
        """Count the attempts of a conditional write, and raise when they are too many."""
        yield from range(_ATTEMPTS)
        raise self.error(f"refused a write {_ATTEMPTS} times, because others changed the object first.")

    def error(
        self, text: str, kind: type[RendezvousConnectionError] = RendezvousConnectionError, **flags: bool
    ) -> RendezvousConnectionError:
        """Return an error that names the server."""
        return kind(f"The API server at {self.target.endpoint.addresses[0]} {text}", backend="k8s", **flags)

    def close(self) -> None:
        """Close the connections, and refuse further requests."""
        self.closed.set()
        self._pool.close()

    def _refusal(self, verb: str, answer: Answer) -> RendezvousConnectionError | None:
        code, text = answer.status, "The answer is not from Kubernetes: check the endpoint"
        with suppress(RendezvousConnectionError):
            status = self.decode(answer, Status)
            text = status.message[:500].rstrip(".")
            is_missing = code == 404 and verb in ("get", "patch", "delete")
            has_failed_test = code == 422 and verb == "patch" and not status.details.causes  # else: an invalid object
            if code == 409 or is_missing or has_failed_test:
                return None
        refusal = f"refuses '{verb}' with status {code}: {text}."
        if code == 403 and " quota: " in text:  # others may free some of it
            return self.error(f"{refusal} Raise the quota: a run needs a Lease for each pod, and about five more.")
        lacks_verb = code == 403 and f"cannot {verb} resource" in text  # an admission policy refuses with 403 too
        if code == 401:
            refusal += " The token has expired, belongs to another cluster, or its pod was deleted."
        elif lacks_verb:
            account = self.target.credentials.account
            refusal += f" {account} needs a Role for leases in coordination.k8s.io: {', '.join(METHODS)}."
        error = self.error(
            refusal,
            ForbiddenError if code == 403 else RendezvousConnectionError,
            maybe_applied=code >= 500 and METHODS[verb] != "GET",
            permanent=code < 500,
        )
        error.is_final = lacks_verb and verb not in self._accepted
        return error

    def _exchange(self, verb: str, path: str, body: bytes, deadline: float) -> Answer:
        self.requests += 1
        is_sent = False
        try:
            with ExitStack() as stack:
                headers = self._headers(verb)
                lent = closing(self._pool.take(deadline)) if verb == "watch" else self._pool.borrow(deadline)
                connection, is_sent = stack.enter_context(lent), True
                head = connection.request(METHODS[verb], self.target.prefix + path, headers, body, deadline)
                if verb == "watch" and head.status == 200:
                    stack.pop_all()
                    return Answer(status=200, headers={}, stream=connection)
                answer = Answer(status=head.status, headers=head.headers, body=connection.read_body(deadline))
        except (OSError, ValueError) as error:
            if not isinstance(error, TimeoutError):  # the pool finds out whether a late connection is dead
                self._pool.close_idle()
            raise self._failure(verb, error, is_sent=is_sent) from error
        if answer.status >= 500:
            self._pool.close_idle()  # the address may lead to several servers: a new connection may find a better one
        return answer

    def _failure(self, verb: str, error: Exception, *, is_sent: bool) -> RendezvousConnectionError:
        tls = diagnose(error, ca=self.target.credentials.authority, cert="the credentials")
        if tls and tls.permanent:
            return self.error(f"cannot be used: {tls.reason}.", permanent=True)
        if is_sent:
            return self.error(f"did not answer: {error}.", maybe_applied=METHODS[verb] != "GET")
        reason = tls.reason if tls and isinstance(error, OSError) else str(error).rstrip(".")
        return self.error(f"cannot be reached: {reason}.")

    def _headers(self, verb: str) -> dict[str, str]:
        kind = "application/json-patch+json" if verb == "patch" else "application/json"
        headers = {"Accept": "application/json", "Content-Type": kind, "User-Agent": "rdzv-k8s"}
        if monotonic() >= self._token_due:
            self._token, self._token_due = self.target.credentials.token(), monotonic() + _TOKEN_SECONDS
        return {**headers, "Authorization": f"Bearer {self._token}"} if self._token else headers
