"""Hooks of MkDocs for the API reference. The build fails if a public name of the core or a plugin is on no page."""

from __future__ import annotations

import re
import runpy
from pathlib import Path
from typing import Any

import griffe
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[1]
FOLDER = "docs/extending/reference"
SPHINX_ROLE = re.compile(r":(?:attr|class|data|exc|func|meth|mod):(?=<code>)")
EARLIER_NAMES = {"ends", "holds_for", "stands"}
ENTRY = re.compile(r'<h\d id="(rdzv_[\w.]+)"')


class Tidy(griffe.Extension):
    """Hides special methods and long values. Shows the methods that a subclass must write, also private ones."""

    def on_function_instance(self, *, func: griffe.Function, **_: Any) -> None:
        """Decide whether to show a method whose name begins with an underscore."""
        if func.name.startswith("_"):
            func.public = "abstractmethod" in func.labels

    def on_attribute_instance(self, *, attr: griffe.Attribute, **_: Any) -> None:
        """Drop a value, or a whole attribute, that tells a reader nothing."""
        if str(attr.value) == attr.name or (attr.name.isupper() and len(str(attr.value)) > 100):
            attr.value = None
        if attr.name.startswith("__") or attr.name in EARLIER_NAMES:
            attr.public = False


def on_page_content(html: str, page: Page, **_: Any) -> str:
    """Show a name that a docstring marks with a role of Sphinx as plain code."""
    return SPHINX_ROLE.sub("", html) if page.file.src_uri.startswith(FOLDER) else html


def on_post_build(config: MkDocsConfig) -> None:
    """Compare the entries of the built pages with each ``__all__``. What two modules export needs one entry."""
    plugins = [path.parent for path in ROOT.glob("plugins/*/src/*/__init__.py")]
    core = runpy.run_path(str(ROOT / "tests/repo/public.py"))
    packages = [*core["PACKAGES"], *plugins]
    loader = griffe.GriffeLoader(search_paths=[path.parent for path in packages], allow_inspection=False)
    for package in packages:
        loader.load(package.name)
    known = loader.modules_collection
    modules = (*core["MODULES"], *(path.name for path in plugins))
    public = [f"{module}.{name}" for module in modules for name in known[module].exports or ()]
    pages = "".join(path.read_text("utf-8") for path in Path(config.site_dir, FOLDER).glob("*.html"))
    shown = {known[name].canonical_path for name in ENTRY.findall(pages)}
    if missing := [name for name in public if not _is_foreign(known[name]) and known[name].canonical_path not in shown]:
        raise PluginError(f"The reference lacks {', '.join(missing)}. Add a line '::: NAME' to a page in {FOLDER}.")


def _is_foreign(member: griffe.Object | griffe.Alias) -> bool:
    return isinstance(member, griffe.Alias) and not member.target_path.startswith("rdzv_")
