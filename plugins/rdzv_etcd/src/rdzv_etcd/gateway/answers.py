"""Turns the HTTP answer of a member into etcd's JSON, or into an error that says whether a retry can help."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Any

from .errors import Broken, Refusal, broken_by_page
from .messages import MALFORMED, Json
from .refusals import Remedy

_LONGEST_TEXT = 1000  # characters of an error of etcd that are shown
_UNKNOWN = 2  # gRPC's code for an unknown error


class Answer:
    """A member's answer. ``json`` is None if the body is not JSON."""

    def __init__(self, status: int, body: bytes) -> None:
        self.status = status
        self.body = body
        self.json: Any = None
        with suppress(ValueError, RecursionError):
            self.json = json.loads(body)

    @property
    def is_path_unknown(self) -> bool:
        """Whether the server lacks the path. etcd's API uses 404 too, as for a missing lease, but sends a code then."""
        has_code = isinstance(self.json, dict) and "code" in self.json
        return self.status == HTTPStatus.NOT_FOUND and not has_code

    def json_or_raise(self) -> Any:
        """Return the JSON of a successful answer.

        Raises:
            Refusal: etcd refused the call.
            Broken: A retry or another member may succeed, or this is not etcd.
        """
        reply = self.json
        if isinstance(reply, dict):
            if self.status == HTTPStatus.OK and "error" not in reply:  # a stream has status 200 even with an error
                return reply
            if "code" in reply or "error" in reply:
                raise _error_in(reply, self.status)
        raise broken_by_page(self.body.decode(errors="replace"), self.status)


def _error_in(reply: Json, status: int) -> Refusal | Broken:
    """Return the error that etcd has sent; as ``Broken`` if a retry may succeed."""
    # Version 1 of grpc-gateway answers {error, message, code}, and in a stream {error: {grpc_code, message}}.
    # Version 2 answers {code, message}.
    is_of_stream = isinstance(reply.get("error"), dict)
    fields: Json = reply["error"] if is_of_stream else reply

    said = fields.get("message") or fields.get("error")  # outside of a stream, "error" is a text too
    if not said:
        said = f"HTTP status {status}"
    message = str(said)[:_LONGEST_TEXT]

    stream_code = fields.get("grpc_code", _UNKNOWN)
    code = fields.get("code", stream_code)
    if not isinstance(code, int):
        code = _UNKNOWN

    refusal = Refusal(int(code), message)  # JSON's true and false pass the test above, and int() makes numbers of them
    if not refusal.is_temporary:
        return refusal

    advice = f" ({refusal.advice})" if refusal.advice else ""
    may_be_applied = refusal.remedy is Remedy.NEXT_MEMBER_MAYBE_APPLIED  # as after a timeout, or a change of leader
    return Broken(f"etcd says: {message}{advice}", sent=may_be_applied, is_from_etcd=True, is_busy=refusal.is_busy)


def parse_reply[T](parse: Callable[[Json], T], reply: Json) -> T:
    """Return what ``parse`` makes of the JSON. Raise ``Broken`` if that does not have the expected form."""
    try:
        return parse(reply)
    except MALFORMED as error:
        raise Broken(
            "its answer is not in etcd's format; if it is not etcd, correct the endpoint",
            sent=True,
            has_advice=True,
        ) from error
