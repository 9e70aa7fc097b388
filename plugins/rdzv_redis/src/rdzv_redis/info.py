"""Asks the server about itself, with commands that a user or a proxy need not allow."""

from __future__ import annotations

from typing import Any

from .attempt import Attempt
from .link import Link
from .refusals import Refusal
from .stream import Stream, Word

__all__ = ["ask_or_refusal", "read_info"]


def read_info(link: Link) -> dict[str, str]:
    """Return the fields of INFO; none if this user may not ask."""
    answer = ask_or_refusal(link, "INFO")
    if not isinstance(answer, bytes):
        return {}
    lines = answer.decode("utf-8", "replace").splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line)


def ask_or_refusal(link: Link, *command: Word) -> Any:
    """Run a command. Return its reply, or the error if it is refused; a proxy may close the connection instead."""

    def exchange(stream: Stream, deadline: float) -> Any:
        try:
            return stream.ask(deadline, *command)
        except (Refusal, ConnectionResetError) as refusal:
            return refusal

    return link.call(Attempt(where=link, what=f"run {command[0]!s}"), exchange)
