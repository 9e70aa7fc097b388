"""Gives our meaning to the errors of a backend that was written for torch, and to those of a client library."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from rdzv_core.errors import RendezvousConnectionError, RendezvousError, RendezvousStateError
from rdzv_core.text import mask_secrets

_WRONG_PATH_OR_RIGHT = (FileNotFoundError, NotADirectoryError, IsADirectoryError, PermissionError)
_HTTP_REFUSALS = (401, 403)


@contextmanager
def as_our_errors(*, may_write: bool) -> Iterator[None]:
    """Around a call of a backend: raise an ``OSError``, and torch's connection and state errors, with our classes."""
    try:
        yield
    except RendezvousError:
        raise  # it may have torch's class too, but says more
    except Exception as error:
        # A backend that raises torch's class has imported this module. All others are spared the import of torch.
        torch_api = sys.modules.get("torch.distributed.elastic.rendezvous.api")

        # Sockets, urllib and requests raise OSError. Neither class says whether a write has reached the store.
        translated: RendezvousError
        text = _describe(error)
        if isinstance(error, (OSError, getattr(torch_api, "RendezvousConnectionError", ()))):
            translated = RendezvousConnectionError(
                mask_secrets(text), maybe_applied=may_write, permanent=_is_refusal(error)
            )
        elif isinstance(error, getattr(torch_api, "RendezvousStateError", ())):
            translated = RendezvousStateError(mask_secrets(text))
        else:
            raise

        if _shows_secret(error):
            raise translated from None
        raise translated from error


def _is_refusal(error: Exception) -> bool:
    """Whether a setting is wrong, so that a new node need not wait for the store."""
    status_in_urllib = getattr(error, "code", None)
    status_in_requests = getattr(getattr(error, "response", None), "status_code", None)
    is_http_refusal = status_in_urllib in _HTTP_REFUSALS or status_in_requests in _HTTP_REFUSALS
    return is_http_refusal or isinstance(error, _WRONG_PATH_OR_RIGHT)


def _describe(error: Exception) -> str:
    """Return the text with its cause. torch's backends only say "See inner exception", which our log does not show."""
    text = str(error) or type(error).__name__
    if error.__cause__ is not None:
        text += f" ({type(error.__cause__).__name__}: {error.__cause__})"
    return text


def _shows_secret(error: BaseException) -> bool:
    """Whether a traceback would print a secret with this error, or with one that has led to it."""
    chain: list[BaseException] = []
    link: BaseException | None = error
    while link is not None and link not in chain:
        chain.append(link)
        link = link.__cause__ or link.__context__
    return any(mask_secrets(text) != text for text in map(str, chain))
