"""Says how to install a plugin that is missing, from the extras in the core's own metadata."""

from __future__ import annotations

import json
import os
import re
import shlex
from dataclasses import dataclass, field
from functools import cache
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote, urlsplit

if TYPE_CHECKING:
    from importlib_metadata import IDistribution

CORE = "rdzv-core"
# Matches a line of the metadata such as `rdzv-mystore>=0.1; extra == "mystore"`.
_REQUIREMENT = re.compile(r"""(?P<name>[\w.-]+).*\bextra\s*==\s*["'](?P<extra>[\w.-]+)["']""")


@dataclass(frozen=True, slots=True, kw_only=True)
class Installation:
    """How the core was installed."""

    version: str = "(not installed)"
    plugins: dict[str, str] = field(default_factory=dict)
    """The extras that install one plugin, each with its distribution."""
    present: frozenset[str] = frozenset()
    """The distributions in ``plugins`` that are installed."""
    origin: dict[str, Any] = field(default_factory=dict)
    """The core's ``direct_url.json`` (PEP 610); empty if it was installed by its name."""
    installer: str = "pip"

    @classmethod
    def read(cls) -> Installation:
        """Read the core's metadata."""
        import importlib_metadata

        core = _find_core()
        if core is None:  # it runs from a folder, without being installed
            return cls()

        plugins = _find_plugins(core.requires or [])

        def is_installed(name: str) -> bool:
            return any(importlib_metadata.distributions(name=name))

        present = [name for name in plugins.values() if is_installed(name)]
        return cls(
            version=core.version,
            plugins=plugins,
            present=frozenset(present),
            origin=json.loads(core.read_text("direct_url.json") or "{}"),
            installer=(core.read_text("INSTALLER") or "pip").strip(),
        )

    def extra_for(self, name: str) -> str | None:
        """Return the extra for a backend, scheme, server or command: ``mystore`` for ``rdzv-mystore-v2``."""
        words = (name, *re.split(r"[-+]", name))
        return next((word for word in words if word in self.plugins), None)

    def command(self, extra: str) -> str:
        """Return the command that installs the plugin of ``extra`` from where the core came.

        It names a source for the core too. Otherwise the installer could look on a package index, where this
        project does not own these names.
        """
        install = "uv pip install" if self.installer == "uv" else "pip install"
        plugin = self.plugins.get(extra, f"rdzv-{extra}")
        return f"{install} {self._arguments_for(plugin)}"

    def hint(self, name: str) -> str:
        """Return a sentence that says how to install what offers ``name``; empty if no missing plugin does."""
        extra = self.extra_for(name)
        if extra is None or self.plugins[extra] in self.present:
            return ""
        if self._find_source() is None:
            return f"To get it, with the wheels of the plugin and its dependencies in FOLDER: {self.command(extra)}"
        return f"To get it: {self.command(extra)}"

    def _find_source(self) -> str | None:
        """Return the path or URL that the core came from; None if that is unknown, or has no plugins."""
        url: str | None = self.origin.get("url")
        if url is None or not url.startswith("file:"):
            return url

        path = unquote(urlsplit(url).path).rstrip("/")
        is_unpacked_sdist = os.path.exists(f"{path}/PKG-INFO")
        return None if is_unpacked_sdist else path

    def _arguments_for(self, plugin: str) -> str:
        """Return the installer's arguments for the core and this plugin, both from where the core came."""
        extra = plugin.removeprefix("rdzv-")
        package = plugin.replace("-", "_")
        source = self._find_source()
        if source is None:  # the user has to put in a folder with the wheels
            return f'--no-index --find-links FOLDER "{CORE}[{extra}]"'

        if "dir_info" in self.origin:  # the core came from a local clone, which has the plugins too
            if self.origin["dir_info"].get("editable"):
                return shlex.join(["--editable", source, "--editable", f"{source}/plugins/{package}"])
            return shlex.quote(f"{source}[{extra}]")

        folder, _, file = source.rpartition("/")
        if re.match(r"rdzv_core-[0-9]", file):  # a wheel or an sdist, such as rdzv_core-0.1.0.tar.gz
            plugin_file = file.replace("rdzv_core", package)  # expect it in the same folder
            return shlex.join(["--find-links", folder, source, f"{folder}/{plugin_file}"])

        repository = self.origin["url"]  # it came from the URL of the repository, or of an archive of the repository
        if vcs := self.origin.get("vcs_info"):
            repository = f"{vcs['vcs']}+{repository}@{vcs['commit_id']}"
        return shlex.join([repository, f"{repository}#subdirectory=plugins/{package}"])


@cache
def name_release() -> str:
    """Return ``rdzv-core`` with the installed version, for the first line of a log."""
    core = _find_core()
    return f"{CORE} {core.version if core else '(not installed)'}"


def _find_plugins(requirements: list[str]) -> dict[str, str]:
    """Return the extras that install one plugin and nothing else, each with its distribution."""
    extras: dict[str, list[str]] = {}
    for line in requirements:
        requirement = _REQUIREMENT.match(line)
        if requirement:
            extras.setdefault(requirement["extra"], []).append(requirement["name"])

    plugins = {}
    for extra, names in extras.items():
        if len(names) == 1 and names[0].startswith("rdzv-"):
            plugins[extra] = names[0]
    return plugins


def _find_core() -> IDistribution | None:
    import importlib_metadata

    # A checkout on the path may have the metadata of an old build, which names no installer.
    found = importlib_metadata.distributions(name=CORE)
    return max(found, key=lambda distribution: bool(distribution.read_text("INSTALLER")), default=None)
