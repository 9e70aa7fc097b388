"""Hooks of MkDocs: the site shows the repository's Markdown files where they are, so their links work in both.

A source file or folder that a page links to gets a page too. The build fails if a page loads from another host.
"""

from __future__ import annotations

import logging
import os
import re
import subprocess
import tarfile
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url
from project_files import project_files

ROOT = Path(__file__).resolve().parents[1]
SHOWN_AS_THEY_ARE = (".md", ".png", ".svg", ".css")
RELATIVE_TARGET = re.compile(r"(?<=\]\()(?![a-z]+:)[^)#\s]+")
FOREIGN_RESOURCE = re.compile(r"""<(?:link\b[^>]*\bhref|\w+\b[^>]*\bsrc)=["']((?:https?:)?//[^"']*)""")
NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n"
MERMAID_VERSION = "12.4.0"
MERMAID_SCRIPT = "assets/javascripts/mermaid.js"
DIAGRAM = '<pre class="mermaid">'


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Return the files of the theme, the tracked pages and pictures, and what they link to."""
    site = Files(file for file in files if file.src_dir != config.docs_dir)
    tracked = {ROOT / name for name in project_files()}
    tracked |= {folder for path in tracked for folder in path.parents if ROOT in folder.parents}

    def include(path: Path) -> Path:
        """Add a file or folder to the site, once. Return the path of its page."""
        if path / "README.md" in tracked:
            path /= "README.md"
        name = path.relative_to(ROOT).as_posix()
        page = name if path.suffix in SHOWN_AS_THEY_ARE else f"{name.lstrip('.')}.md"
        if site.get_file_from_path(page) is None:
            file = File(page, str(ROOT), config.site_dir, use_directory_urls=False)
            site.append(file)
            if page != name:
                file.inclusion = InclusionLevel.NOT_IN_NAV
                file.content_string = f"{NOT_SEARCHED}# `{name}`\n\n{contents(path)}"
            elif path.suffix == ".md":
                file.content_string = with_links(file.content_string, path.parent)
        return ROOT / page

    def contents(path: Path) -> str:
        if path.is_file():
            try:
                return f"`````{path.suffix[1:]}\n{path.read_text('utf-8')}\n`````"
            except UnicodeDecodeError:
                return "This is a binary file."
        names = sorted(child.name for child in tracked if child.parent == path)
        return with_links("".join(f"- [`{name}`]({path.name}/{name})\n" for name in names), path.parent)

    def with_links(text: str, folder: Path) -> str:
        def to_page(found: re.Match[str]) -> str:
            target = (folder / found[0]).resolve()
            return os.path.relpath(include(target), folder) if target in tracked else found[0]  # MkDocs reports it

        return RELATIVE_TARGET.sub(to_page, text)

    for path in sorted(tracked):
        if path.suffix == ".md" and not {"tests", "src"} & set(path.relative_to(ROOT).parts):
            include(path)
    for style in config.extra_css:
        if ROOT / style in tracked:  # plugins write their own
            include(ROOT / style)
    if script := fetch_mermaid():
        site.append(File.generated(config, MERMAID_SCRIPT, content=script))
    return site


def fetch_mermaid() -> bytes | None:
    """Return the script that draws diagrams, with its licence. npm downloads it once; None if that fails."""
    package = ROOT / "build" / f"mermaid-js-tiny-{MERMAID_VERSION}.tgz"
    if not package.exists():
        package.parent.mkdir(exist_ok=True)
        command = ["npm", "pack", "--loglevel=error", f"@mermaid-js/tiny@{MERMAID_VERSION}"]
        try:
            subprocess.run(command, cwd=package.parent, stdout=subprocess.DEVNULL, check=True, timeout=120)
        except (OSError, subprocess.SubprocessError) as error:
            logging.getLogger("mkdocs").info("Diagrams stay text, because npm could not fetch Mermaid: %s", error)
            return None
    with tarfile.open(package) as archive:
        licence, script = (archive.extractfile(f"package/{name}") for name in ("LICENSE", "dist/mermaid.tiny.js"))
        return licence and script and b"/*\n%s*/\n%s" % (licence.read(), script.read())


def on_page_content(html: str, page: Page, files: Files, **_: Any) -> str:
    """Give a page with a diagram the site's copy of Mermaid. Without one, the theme would fetch it from elsewhere."""
    if DIAGRAM in html and files.get_file_from_path(MERMAID_SCRIPT):
        return f'{html}<script src="{get_relative_url(MERMAID_SCRIPT, page.url)}"></script>'
    return html.replace(DIAGRAM, "<pre>")


def on_post_page(output: str, page: Page, **_: Any) -> None:
    """Refuse a script, style or picture from another host: many clusters cannot reach it."""
    if foreign := FOREIGN_RESOURCE.findall(output):
        raise PluginError(f"{page.file.src_uri} loads {', '.join(foreign)}. Put a copy into the repository.")
