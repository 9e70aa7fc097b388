"""Says how to install a plugin that is missing, from the extras in the core's own metadata."""

from __future__ import annotations

import json
import re
import shlex
from dataclasses import dataclass, field
from functools import cache
from typing import Any
from urllib.parse import unquote, urlsplit

CORE = "rdzv-core"
_REQUIREMENT = re.compile(r"""(?P<name>[\w.-]+).*\bextra\s*==\s*["'](?P<extra>[\w.-]+)["']""")


@dataclass(frozen=True, slots=True, kw_only=True)
class Installation:
    """How the core was installed."""

    version: str = "(not installed)"
    plugins: dict[str, str] = field(default_factory=dict)
    """The extras that install one plugin, each with its distribution."""
    present: frozenset[str] = frozenset()
    """Those of these distributions that are installed."""
    origin: dict[str, Any] = field(default_factory=dict)
    """Its ``direct_url.json``; empty if it was installed by its name."""
    installer: str = "pip"

    @classmethod
    def read(cls) -> Installation:
        """Read the core's metadata."""
        import importlib_metadata

        # A checkout on the path has metadata too, without an installer.
        found = sorted(importlib_metadata.distributions(name=CORE), key=lambda one: not one.read_text("INSTALLER"))
        if not found:
            return cls()
        extras: dict[str, list[str]] = {}
        for requirement in filter(None, map(_REQUIREMENT.match, found[0].requires or ())):
            extras.setdefault(requirement["extra"], []).append(requirement["name"])
        plugins = {extra: name for extra, (name, *more) in extras.items() if name.startswith("rdzv-") and not more}
        return cls(
            version=found[0].version,
            plugins=plugins,
            present=frozenset(name for name in plugins.values() if any(importlib_metadata.distributions(name=name))),
            origin=json.loads(found[0].read_text("direct_url.json") or "{}"),
            installer=(found[0].read_text("INSTALLER") or "pip").strip(),
        )

    def extra_for(self, name: str) -> str | None:
        """Return the extra for a backend, scheme, server or command: ``mystore`` for ``rdzv-mystore-v2``."""
        words = (name, *re.split(r"[-+]", name))
        return next((word for word in words if word in self.plugins), None)

    def command(self, extra: str) -> str:
        """Return the command that installs the plugin of ``extra`` from where the core came."""
        install = "uv pip install" if self.installer == "uv" else "pip install"
        plugin = self.plugins.get(extra, f"rdzv-{extra}")
        name, folder = plugin.removeprefix("rdzv-"), f"plugins/{plugin.replace('-', '_')}"
        url = self.origin.get("url")
        if url is None:
            return f'{install} "{CORE}[{name}]"'
        if vcs := self.origin.get("vcs_info"):
            return f'{install} "{vcs["vcs"]}+{url}@{vcs["commit_id"]}#subdirectory={folder}"'
        place = unquote(urlsplit(url).path).rstrip("/") if url.startswith("file:") else url
        if "dir_info" in self.origin:
            if self.origin["dir_info"].get("editable"):
                return f"{install} --editable {shlex.quote(f'{place}/{folder}')}"
            return f"{install} {shlex.quote(f'{place}[{name}]')}"
        beside, _, file = place.rpartition("/")
        if re.match(r"rdzv_core-[0-9]", file):  # a wheel or an sdist
            return f"{install} --find-links {shlex.quote(beside)} {plugin}"
        return f'{install} "{plugin} @ {url}#subdirectory={folder}"'  # an archive of the repository

    def hint(self, name: str) -> str:
        """Return a sentence that says how to install what offers ``name``; empty if no missing plugin does."""
        extra = self.extra_for(name)
        if extra is None or self.plugins[extra] in self.present:
            return ""
        unknown = "" if self.origin else f" (add --find-links FOLDER if {CORE} came from a folder of wheels)"
        return f"To get it{unknown}: {self.command(extra)}"


@cache
def name_release() -> str:
    """Return ``rdzv-core`` with the installed version, for the first line of a log."""
    import importlib_metadata

    return f"{CORE} {next((found.version for found in importlib_metadata.distributions(name=CORE)), '(not installed)')}"
