"""Asks several *witnesses* at the same time: Sentinels, or nodes of a cluster, which know where the primary is.

redis-py believes the first one that answers.

The caller connects to the primary after the witnesses have named it. Some of the caller's time must be left for that.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import closing
from dataclasses import dataclass
from itertools import zip_longest
from time import monotonic
from typing import Any

from rdzv_core.endpoint import Address
from rdzv_core.kit.dialling import in_thread, resolve

from .login import Dialler
from .refusals import NotRedis, Obstacle, Then, next_step
from .stream import Stream
from .target import Target

__all__ = ["Shard", "Witness", "ask_all", "no_agreement", "summary"]


_WITNESS_SHARE = 0.6  # the witnesses get this share of read_timeout; the rest is for connecting to the primary


@dataclass(frozen=True, slots=True, kw_only=True)
class Shard:
    """A primary with its replicas."""

    primary: Address
    replicas: tuple[Address, ...] = ()


@dataclass(frozen=True, slots=True)
class Witness:
    """One of the servers behind a name. It has no IP address if the name was not resolved."""

    address: Address
    ips: tuple[str, ...] = ()

    def __str__(self) -> str:
        if self.ips and self.ips[0] != self.address.host:
            return f"{self.address} ({self.ips[0]})"
        return str(self.address)


def ask_all[T](
    dialler: Dialler,
    login: Target,
    addresses: Sequence[Address],
    question: Callable[[Stream, Address, float], T],
    *,
    deadline: float,
    is_enough: Callable[[dict[Witness, T | Exception]], object],
    pause: float = 0.0,
) -> dict[Witness, T | Exception]:
    """Ask the servers behind these addresses until ``is_enough`` accepts the answers, or the servers' time is up.

    By default all are asked at once. With ``pause``, the second is asked so many seconds after the first, and each
    further pause is half as long as the one before.

    The servers always get 60% of ``login.read_timeout``, and more if ``deadline`` is far. Once one has answered, the
    others get that extra time only up to twice the time of this answer.

    Returns:
        The answer or the failure of each server. One that has not answered has a ``TimeoutError``.

    Raises:
        TimeoutError: The caller's ``deadline`` has come before the servers' time was up.
    """
    inquiry = _Inquiry(dialler, login, question, deadline, pause)
    inquiry.resolve_names(addresses)
    while inquiry.is_pending() and not is_enough(inquiry.answers):
        now = monotonic()
        if now >= inquiry.end:  # the servers have had their time; those that have not answered count as down
            break
        if now >= deadline:
            # The caller's time is up before that of the servers. Those that have not answered must not count as down.
            raise TimeoutError("timeout")

        inquiry.ask_those_due(now)
        inquiry.await_answer(now)
    return inquiry.answers


class _Inquiry[T]:
    """The state of one :func:`ask_all`. Each look-up of a name, and each question, has a thread of its own."""

    def __init__(
        self,
        dialler: Dialler,
        login: Target,
        question: Callable[[Stream, Address, float], T],
        deadline: float,
        pause: float,
    ) -> None:
        self._dialler = dialler
        self._login = login
        self._question = question
        self._deadline = deadline  # the caller's own time is up then

        self._began = monotonic()
        # The witnesses get at least their share of read_timeout.
        self._earliest_end = self._began + _WITNESS_SHARE * login.read_timeout

        # If the deadline is far, they may get more. The caller must still have time to connect to the primary.
        time_for_primary = (1 - _WITNESS_SHARE) * login.read_timeout
        self._latest_end = max(self._earliest_end, deadline - time_for_primary)

        # The wait for the witnesses ends at this time. The first answer may move it towards ``_earliest_end``.
        self.end = self._latest_end

        self._pause = pause
        self._next_question_at = 0.0  # in the past: the first server is asked at once

        self.answers: dict[Witness, T | Exception] = {}  # a witness that has not answered yet has a TimeoutError
        self._running: dict[Future[Any], Witness] = {}
        self._unasked: list[Witness] = []

    def is_pending(self) -> bool:
        return bool(self._running or self._unasked)

    def resolve_names(self, addresses: Sequence[Address]) -> None:
        self.answers = {Witness(address): TimeoutError("DNS does not answer") for address in addresses}
        for witness in self.answers:
            self._running[in_thread(self._resolve, witness.address)] = witness

    def ask_those_due(self, now: float) -> None:
        while self._unasked and now >= self._next_question_at:
            witness = self._unasked.pop(0)
            self._running[in_thread(self._ask, witness)] = witness
            self._next_question_at = now + self._pause
            self._pause /= 2  # so all pauses together are limited, however many servers are silent

    def await_answer(self, now: float) -> None:
        """Wait until a thread ends, the next question is due, or the time is up. Note the results of ended threads.

        A thread has either looked up a host name, or asked a server.
        """
        wake_at = min(self.end, self._deadline)
        if self._unasked:
            wake_at = min(wake_at, self._next_question_at)
        done = wait(self._running, wake_at - now, FIRST_COMPLETED).done

        done_in_start_order = [future for future in self._running if future in done]
        for future in done_in_start_order:
            witness = self._running.pop(future)
            outcome: Any = future.exception() or future.result()
            has_asked_server = bool(witness.ips)  # for a witness without IP addresses, the thread has looked up a name
            if has_asked_server:
                self._note_answer(witness, outcome)
            elif future.exception():  # the name was not resolved
                self.answers[witness] = outcome
            else:
                self._note_ips(witness, outcome)

    def _note_answer(self, witness: Witness, answer: T | Exception) -> None:
        self.answers[witness] = answer
        self._next_question_at = 0.0  # if this answer is not enough, ask the next server at once

        if not isinstance(answer, OSError):  # a failure of the network does not tell how long an answer takes
            twice_as_long = self._began + 2 * (monotonic() - self._began)
            self.end = min(self.end, max(self._earliest_end, twice_as_long))

    def _note_ips(self, unresolved: Witness, ips: list[str]) -> None:
        """Replace a host name by the servers at its IP addresses, which are yet to be asked.

        Each must count once, even if it has several names or addresses. Until it answers, it counts as timed out.
        """
        address = unresolved.address
        del self.answers[unresolved]
        at_same_port = [witness for witness in self.answers if witness.address.port == address.port]
        known_ips = {ip for witness in at_same_port for ip in witness.ips}
        new_ips = sorted(set(ips) - known_ips)

        # One server may have both an IPv4 and an IPv6 address. Count one of each as one server, so that it does not get
        # two votes.
        ipv4 = [ip for ip in new_ips if ":" not in ip]
        ipv6 = [ip for ip in new_ips if ":" in ip]
        for pair in zip_longest(ipv4, ipv6):
            ips_of_server = tuple(ip for ip in pair if ip)  # zip_longest() fills the shorter list with None
            witness = Witness(address, ips_of_server)
            self._unasked.append(witness)
            self.answers[witness] = TimeoutError("timeout")

    # -- in the threads

    def _resolve(self, address: Address) -> list[str]:
        return resolve(address.host, address.port, self._latest_end - monotonic())

    def _ask(self, witness: Witness) -> T:
        with closing(self._dialler.open(self._login, witness.address, self._latest_end, witness.ips)) as stream:
            try:
                return self._question(stream, witness.address, self._latest_end)
            except (TypeError, ValueError, LookupError) as error:  # the reply has another form
                raise NotRedis(f"{witness} does not name a server: {error}") from error


def summary(answers: Mapping[Witness, object]) -> str:
    """Say who has answered what."""
    return "; ".join(f"{witness}: {answer}".rstrip(".") for witness, answer in answers.items())


def no_agreement(answers: Mapping[Witness, object], text: str) -> Exception:
    """Return the error to raise if the servers that were asked have failed, or too few of them agree.

    It is permanent only if each of them has failed permanently.
    """
    failures = [answer for answer in answers.values() if isinstance(answer, Exception)]
    have_all_failed = len(failures) == len(answers)
    is_permanent = [next_step(failure) is Then.GIVE_UP for failure in failures]
    are_failures_alike = len(set(is_permanent)) == 1  # all are permanent, or all are temporary
    if have_all_failed and are_failures_alike:
        # Report one of the failures. Prefer a server's answer, which tells more than an error of the network.
        return next((failure for failure in failures if not isinstance(failure, OSError)), failures[0])
    return Obstacle(f"{text} ({summary(answers)}).", Then.RECONNECT)
