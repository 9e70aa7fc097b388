"""The errors of a rendezvous, with the names and meanings of torch's own."""

from __future__ import annotations

from typing import Any

__all__ = [
    "RendezvousClosedError",
    "RendezvousConnectionError",
    "RendezvousDrainedError",
    "RendezvousError",
    "RendezvousGracefulExitError",
    "RendezvousNoProgressError",
    "RendezvousStateError",
    "RendezvousTimeoutError",
    "RendezvousVetoError",
    "visible",
]


def see(symptom: str) -> str:
    """Return the sentence that ends an error or a warning, and names its entry on the troubleshooting page."""
    return f'See "{symptom}" in docs/troubleshooting.md.'


def visible(text: str) -> str:
    """Replace characters that a terminal would obey or hide: what others have written ends up in logs and errors."""
    return "".join(c if c.isprintable() else "?" for c in text)


class RendezvousError(Exception):
    """The base class of all errors of a rendezvous.

    Args:
        message: What happened, what was expected, and what to do.
        run_id: The run.
        node_id: The node that raises it.
        backend: The name of the backend.
        story: The last decisions before the error, oldest first.
    """

    def __init__(
        self,
        message: str = "",
        *,
        run_id: str | None = None,
        node_id: str | None = None,
        backend: str | None = None,
        story: tuple[str, ...] = (),
    ) -> None:
        message = visible(" ".join(message.split()))  # it may quote a server, or a library with many lines
        super().__init__(message)
        self.message = message
        self.run_id = run_id
        self.node_id = node_id
        self.backend = backend
        self.story = tuple(story)


class RendezvousClosedError(RendezvousError):
    """The run is closed: no further round will complete."""


class RendezvousNoProgressError(RendezvousClosedError):
    """The run is closed, because its job restarted again and again without getting further."""


class RendezvousVetoError(RendezvousError):
    """A hook, such as a health check, does not let this node join."""


class RendezvousTimeoutError(RendezvousError):
    """A round did not complete, or an answer did not arrive, in time."""


class RendezvousConnectionError(RendezvousError):
    """The connection to the backend failed.

    Attributes:
        maybe_applied: Whether a write may have reached the store. If so, read before you repeat it.
        permanent: Whether a retry is useless, as with a wrong password: the join fails at once.
    """

    def __init__(
        self, message: str = "", *, maybe_applied: bool = False, permanent: bool = False, **about: Any
    ) -> None:
        super().__init__(message, **about)
        self.maybe_applied = maybe_applied
        self.permanent = permanent


class RendezvousStateError(RendezvousError):
    """The stored state cannot be read, or contradicts this node's options."""


class RendezvousGracefulExitError(RendezvousError):
    """The job has ended and did not need this node. This is no failure: exit with status 0."""


class RendezvousDrainedError(RendezvousVetoError, RendezvousGracefulExitError):
    """This host is drained for its failures. That is a veto; programs for 0.1.2 catch it as a graceful exit."""
