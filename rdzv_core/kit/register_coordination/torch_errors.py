"""Gives the errors of a backend that was written for torch the meaning of ours."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from rdzv_core.errors import RendezvousConnectionError, RendezvousError, RendezvousStateError
from rdzv_core.text import mask_secrets


@contextmanager
def as_our_errors(*, may_write: bool) -> Iterator[None]:
    """Around a call of a backend: raise torch's connection error and state error with our classes."""
    try:
        yield
    except RendezvousError:
        raise  # it may have torch's class too, but says more
    except Exception as error:
        # A backend that raises torch's class has imported this module. All others are spared the import of torch.
        torch_api = sys.modules.get("torch.distributed.elastic.rendezvous.api")

        if isinstance(error, getattr(torch_api, "RendezvousConnectionError", ())):
            # torch's class does not say whether a write has reached the store.
            raise RendezvousConnectionError(_describe(error), maybe_applied=may_write) from error
        if isinstance(error, getattr(torch_api, "RendezvousStateError", ())):
            raise RendezvousStateError(_describe(error)) from error
        raise


def _describe(error: Exception) -> str:
    """Return the text with its cause. torch's backends only say "See inner exception", which our log does not show."""
    text = str(error) or type(error).__name__
    if error.__cause__ is not None:
        text += f" ({type(error.__cause__).__name__}: {error.__cause__})"
    return mask_secrets(text)
