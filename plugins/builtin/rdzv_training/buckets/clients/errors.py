"""Turns the errors of all clients into the same few kinds of ``OSError``."""

from __future__ import annotations

import re
from http import HTTPStatus

_SIGNATURE = re.compile(r"(?<=[?&]sig=)[^&\s]+")
"""Azure's shared access signature is a part of each request's URL, and some errors of aiohttp repeat that URL."""


def translate(error: Exception, *, action: str, key: str) -> OSError:
    """Return our error for a client's. ``action`` is like "read s3://bucket/run", and ``key`` is the client's path."""
    reason = _SIGNATURE.sub("***", str(error))
    status = getattr(error, "status_code", None)  # adlfs passes the errors of Azure's library on
    if isinstance(error, FileNotFoundError) or status == HTTPStatus.NOT_FOUND:
        return FileNotFoundError(f"Cannot {action}: {'it does not exist' if reason == key else reason}")

    is_refusal_of_gcsfs = reason.startswith("Forbidden: ")  # it gives no other sign
    if isinstance(error, PermissionError) or status == HTTPStatus.FORBIDDEN or is_refusal_of_gcsfs:
        return PermissionError(f"Cannot {action}: {reason}")
    return OSError(f"Cannot {action}: {type(error).__name__}: {reason}")


def has_secret(error: Exception) -> bool:
    """Whether the text of a client's error must not be shown."""
    return _SIGNATURE.search(str(error)) is not None
