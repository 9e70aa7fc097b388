"""Hook plugins that seem to be installed."""

from __future__ import annotations

from typing import Any

from rdzv_core.discovery import HOOKS, Discovery, Offer
from rdzv_core.hooks import Hooks, hookimpl


def hooks_of(environ: dict[str, str] | None = None, strict: bool = False, **plugins: Any) -> Hooks:
    """Hooks with these plugins installed, by name; an exception is a plugin that cannot be imported."""

    def load(plugin: Any) -> Any:
        if isinstance(plugin, BaseException):
            raise plugin
        return plugin

    def read(group: str) -> list[Offer]:
        assert group == HOOKS
        return [
            Offer(
                group=group,
                name=name,
                target=f"mod:{name}",
                distribution=f"{name} 1.0",
                load=lambda plugin=plugin: load(plugin),
            )
            for name, plugin in plugins.items()
        ]

    return Hooks(Discovery(read, strict=strict), environ=environ or {})


class Plugin:
    """A plugin that implements hooks by these functions."""

    def __init__(self, functions: dict[str, Any], **marks: Any) -> None:
        for name, function in functions.items():
            setattr(self, name, hookimpl(**marks)(function))


def plugin(**functions: Any) -> Plugin:
    return Plugin(functions)
