"""The options of hook plugins. They are read wherever the handler's are.

A backend's creator reads the whole configuration, and refuses names that it does not know. It cannot know the plugins,
so the registry declares their options around the call.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

from rdzv_core.options.option import Option

WARM_WORKERS = Option(
    name="warm_workers",
    kind="flag",
    default=False,
    needs_launcher=True,
    sentence="An option of the plugin `warm`. Without that plugin, a launcher refuses it.",
)
"""Earlier releases had it in the core. It stands in if its plugin is missing, or is too old to declare it."""

_declared: ContextVar[Sequence[Option]] = ContextVar("options of plugins", default=())


@contextmanager
def declare(options: Sequence[Option]) -> Iterator[None]:
    """Let these options be read with those of the handler, in this thread."""
    token = _declared.set(options)
    try:
        yield
    finally:
        _declared.reset(token)


def add_to(options: Sequence[Option]) -> list[Option]:
    """Return ``options``; if the handler's are among them, also those of plugins whose names are free."""
    found = list(options)
    if any(option.name == "join_timeout" for option in options):
        for option in _declared.get():
            if not shares_name(option, found):
                found = [*(other for other in found if other.name != option.name), option]
    return found


def shares_name(option: Option, others: Sequence[Option]) -> bool:
    """Whether one of ``others`` has a name or an alias of ``option``. A plugin may replace the stand-in."""
    names = {option.name, *option.aliases}
    return any(names.intersection((other.name, *other.aliases)) for other in others if other != WARM_WORKERS)
