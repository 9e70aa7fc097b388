"""The progress of one call, and the error that it raises if it fails."""

from __future__ import annotations

import reprlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from rdzv_core.errors import RendezvousConnectionError, RendezvousError, RendezvousStateError

from .refusals import NotRedis, Obstacle, Refusal, Then, TooLarge, meaning_of
from .stream import Stream

__all__ = ["Attempt"]


@dataclass(slots=True, kw_only=True)
class Attempt:
    """A call with all its tries."""

    where: object
    """The server; its text hides the password."""
    what: str
    """What the call does, for errors."""
    writes: bool = False
    may_have_run: bool = False
    """A try that failed may have run on the server."""
    stream: Stream | None = None
    """The connection of the last try."""

    def parse[T](self, read: Callable[[Any], T], reply: Any) -> T:
        """Return ``read(reply)``.

        Raises:
            RendezvousConnectionError: The reply does not have the form that ``read`` expects.
        """
        try:
            return read(reply)
        except (TypeError, ValueError, LookupError, ArithmeticError) as error:
            # The reply may belong to another command. Then all later replies on this connection would be wrong too.
            if self.stream is not None:
                self.stream.close("an answer on this connection had the wrong form")
            text = self._describe_bad_answer(f"has the wrong form ({reprlib.repr(reply)})")
            raise RendezvousConnectionError(text, maybe_applied=self.writes, backend="redis") from error

    def error(self, failure: Exception, then: Then) -> RendezvousError:
        """Return the error for a failure of network or server. ``then`` says what kind of failure it is."""
        text = self._describe(failure)
        if then is Then.BLAME_DATA:  # the server works, but a key of the run holds something else than it should
            return RendezvousStateError(text, backend="redis")
        return RendezvousConnectionError(
            text, maybe_applied=self.writes and self.may_have_run, permanent=then is Then.GIVE_UP, backend="redis"
        )

    def _describe(self, failure: Exception) -> str:
        server = f"Redis at {self.where}"
        match failure:
            case Refusal():
                # A server in protected mode goes on with unsafe advice. Cut that off.
                reply, _, _ = str(failure).partition(" In this mode ")
                return f"{server} refused to {self.what}: {meaning_of(failure).advice}. It said: {reply}"
            case Obstacle():  # we know the cause, and its text says what to do
                return f"Could not {self.what} at {self.where}: {failure}"
            case TooLarge():
                return self._describe_bad_answer(f"is too large ({failure})")
            case NotRedis():
                return self._describe_bad_answer(f"cannot be read ({failure})")
            case _:
                return self._describe_network_failure(failure)

    def _describe_network_failure(self, failure: Exception) -> str:
        server = f"Redis at {self.where}"
        advice = " If it is only slow, raise read_timeout." if isinstance(failure, TimeoutError) else ""
        was_never_sent = not self.may_have_run  # a network failure after the sending would have set it
        if was_never_sent:
            return (
                f"Could not {self.what}: {server} was not reached ({failure}). Check that a server runs there, and "
                f"that no firewall blocks this node.{advice}"
            )

        effect = "The write may have been applied: read again before you retry." if self.writes else "Nothing changed."
        return f"{server} did not answer when asked to {self.what} ({failure}). {effect}{advice}"

    def _describe_bad_answer(self, why: str) -> str:
        return (
            f"Redis at {self.where} was asked to {self.what}, but its answer {why}. Either this is not a Redis server, "
            "or another program has written to the keys of this run. Check the endpoint; then choose another run id or "
            "key_prefix."
        )
