"""Asks several Sentinels, or nodes of a cluster, at the same time. redis-py believes the first one that answers."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, wait
from contextlib import closing
from dataclasses import dataclass
from itertools import zip_longest
from time import monotonic
from typing import Any, TypeVar

from rdzv_core.endpoint import Address
from rdzv_core.kit.dialling import in_thread, resolve

from .connection import Target
from .login import Dialler
from .refusals import NotRedis, Obstacle, Then, next_step
from .stream import Stream

__all__ = ["Shard", "Witness", "ask_all", "no_agreement", "summary"]

T = TypeVar("T")

_SHARE = 0.6  # of read_timeout; the rest is for the primary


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
        return str(self.address) + "".join(f" ({ip})" for ip in self.ips[:1] if ip != self.address.host)


def ask_all(
    dialler: Dialler,
    login: Target,
    addresses: Sequence[Address],
    question: Callable[[Stream, Address, float], T],
    *,
    deadline: float,
    is_enough: Callable[[dict[Witness, T | Exception]], object],
    pause: float = 0.0,
) -> dict[Witness, T | Exception]:
    """Ask at each IP address until the answers are enough. With ``pause``, each server has so long to answer alone.

    The others have twice as long as the first that answers, and at least their share of ``read_timeout``.
    """
    began, next_at = monotonic(), 0.0
    shortest = began + _SHARE * login.read_timeout
    end = longest = max(shortest, deadline - (1 - _SHARE) * login.read_timeout)

    def look_up(address: Address) -> list[str]:
        return resolve(address.host, address.port, longest - monotonic())

    def ask(witness: Witness) -> T:
        with closing(dialler.open(login, witness.address, longest, witness.ips)) as stream:
            try:
                return question(stream, witness.address, longest)
            except (TypeError, ValueError, LookupError) as error:
                raise NotRedis(f"{witness} does not name a server: {error}") from error

    answers: dict[Witness, Any] = {Witness(one): TimeoutError("DNS does not answer") for one in addresses}
    running: dict[Future[Any], Witness] = {in_thread(look_up, one.address): one for one in answers}
    unasked: list[Witness] = []
    while (running or unasked) and not is_enough(answers) and (now := monotonic()) < end:
        if now >= deadline:
            raise TimeoutError("timeout")  # the others have not had their time, so their silence means nothing
        while unasked and now >= next_at:
            witness = unasked.pop(0)
            running[in_thread(ask, witness)] = witness
            next_at, pause = now + pause, pause / 2
        done = wait(running, min(end, deadline, next_at if unasked else end) - now, FIRST_COMPLETED).done
        for future in [one for one in running if one in done]:
            witness = running.pop(future)
            answers[witness] = future.exception() or future.result()
            if witness.ips:
                next_at = 0.0
                if not isinstance(future.exception(), OSError):
                    end = min(end, max(shortest, began + 2 * (monotonic() - began)))
            elif not future.exception():  # a server may have an address of each family, and must count once
                taken = {ip for one in answers if one.address.port == witness.address.port for ip in one.ips}
                ips = sorted(set(answers.pop(witness)) - taken)
                for pair in zip_longest([ip for ip in ips if ":" not in ip], [ip for ip in ips if ":" in ip]):
                    unasked.append(Witness(witness.address, tuple(filter(None, pair))))
                    answers[unasked[-1]] = TimeoutError("timeout")
    return answers


def summary(answers: Mapping[Witness, object]) -> str:
    """Say who has answered what."""
    return "; ".join(f"{witness}: {answer}".rstrip(".") for witness, answer in answers.items())


def no_agreement(answers: Mapping[Witness, object], text: str) -> Exception:
    """The failure if the answers name no primary. It is permanent only if that of each witness is."""
    failures = [answer for answer in answers.values() if isinstance(answer, Exception)]
    if len(failures) == len(answers) and len({next_step(one) is Then.GIVE_UP for one in failures}) == 1:
        return min(failures, key=lambda failure: isinstance(failure, OSError))
    return Obstacle(f"{text} ({summary(answers)}).", Then.RECONNECT)
