"""The options of extensions, which may hide those of the core. Those of hook plugins are read with the handler's.

A backend's creator reads the whole configuration, and refuses names that it does not know. It cannot know the plugins,
so the registry declares their options around the call.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field, replace

from rdzv_core._old.options import BEFORE_BACKENDS
from rdzv_core.discovery.extras import Installation
from rdzv_core.options.option import Option

WARM_WORKERS = Option(
    name="warm_workers",
    kind="flag",
    default=False,
    needs_launcher=True,
    sentence="An option of the plugin `warm`. Without that plugin, a launcher refuses it.",
)
"""Earlier releases had it in the core. It stands in if its plugin is missing, or is too old to declare it."""

_HEALTH = "command memory shm disk disk_path folders gpus nvlinks pairs pair_factor timeout retry_timeout"
PLUGIN_OF = {WARM_WORKERS.name: "warm"} | {f"health_{name}": "health" for name in _HEALTH.split()}
"""The options of this project's hook plugins, each with its extra. A missing plugin cannot declare them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Declared:
    options: Sequence[Option] = ()
    unneeded: Sequence[Option] = ()
    left_out: list[Option] = field(default_factory=list)


_of_core: set[tuple[str, str]] = set()
_NOTHING = _Declared()
_declared: ContextVar[_Declared] = ContextVar("options of plugins", default=_NOTHING)


@contextmanager
def declare(options: Sequence[Option], *, unneeded: Sequence[Option] = ()) -> Iterator[list[Option]]:
    """Let these options be read with those of the handler, in this thread. A wrong value of ``unneeded`` is no error.

    Yields a list that collects the options whose name a backend has. Their values are meant for the backend.
    """
    declared = _Declared(options=options, unneeded=unneeded)
    token = _declared.set(declared)
    try:
        yield declared.left_out
    finally:
        _declared.reset(token)


def describe_missing_plugins(names: Iterable[str]) -> list[str]:
    """Return a sentence for each of these options or variables whose plugin is not installed."""
    return [
        f"{name} needs the plugin '{plugin}', which is not installed. {hint}"
        for name in names
        if (plugin := PLUGIN_OF.get(name.removeprefix("RDZV_").lower())) and (hint := Installation.read().hint(plugin))
    ]


def is_needed(option: Option) -> bool:
    """Whether a wrong value of this option is an error."""
    return option not in _declared.get().unneeded


def add_to(options: Sequence[Option]) -> list[Option]:
    """Return ``options``; if the handler's are among them, also those of plugins whose names no backend has."""
    found, declared = list(options), _declared.get()
    if any(option.name == "join_timeout" for option in options):
        of_backend = [option for option in options if not is_of_core(option)]
        for option in declared.options:
            if shares_name(option, of_backend):
                declared.left_out.append(option)
            elif option.name == WARM_WORKERS.name:
                found = [*(other for other in found if other.name != option.name), option]
            else:
                found.append(option)
    return found


def hide(options: Sequence[Option]) -> tuple[list[Option], list[Option]]:
    """Give each name that an extension declares to the extension, unless the core has always had it.

    Returns:
        The options, where those of the core lack such aliases; and those of the core that have lost their name.
    """
    own = (option for option in options if not is_of_core(option))
    taken = {name for option in own for name in (option.name, *option.aliases)} - BEFORE_BACKENDS
    found, hidden = [], []
    for option in options:
        if is_of_core(option) and option.name in taken:
            hidden.append(option)
        elif is_of_core(option) and taken.intersection(option.aliases):
            found.append(replace(option, aliases=tuple(alias for alias in option.aliases if alias not in taken)))
            continue
        found.append(option)
    return found, hidden


def mark_as_core(options: Sequence[Option]) -> None:
    """Let extensions hide these options."""
    _of_core.update((option.name, option.sentence) for option in options)


def is_of_core(option: Option) -> bool:
    """Whether it is one of the handler's options. A backend may have given it another default."""
    return (option.name, option.sentence) in _of_core


def shares_name(option: Option, others: Sequence[Option]) -> bool:
    """Whether one of ``others`` has a name or an alias of ``option``."""
    names = {option.name, *option.aliases}
    return any(names.intersection((other.name, *other.aliases)) for other in others)
