"""The core's build backend: setuptools, except that pip finds the plugin of an extra in this folder.

Only the metadata from which pip chooses packages is changed. Wheels and source archives keep the plain requirements.
See docs/internals/decisions/0062-pip-finds-extras-in-a-clone.md.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from setuptools import build_meta
from setuptools.build_meta import *  # noqa: F403 - the hooks that do not change

PLUGINS = Path(__file__).parent  # links stay unresolved: to pip, another spelling of a folder is another source

PIPS_OWN_FOLDER = re.compile(r"/pip-(install|req-build|wheel|download|lock)-\w{8}/")
REQUIREMENTS_FILE = re.compile(r"^\s*(?:-[qvU]*[rc]|--requirement|--constraint)[=\s]*(.*\S)", re.MULTILINE)

# How a user names another source for a plugin.
WITH_URL = r"""\b{plugin}\s*(\[.*?\])?\s*@(?!\s*{our_url}[\s"'])"""  # rdzv-redis @ URL, unless that is ours
AS_FOLDER = r"[/=]{plugin}(?![\w.-]|/\w)"  # ./plugins/rdzv_redis, or a URL that ends like it
AS_FILE = r"\b{plugin}-\d[^/\s]*\.(whl|tar\.gz)"  # dist/rdzv_redis-0.1.0.tar.gz
AS_PROJECT = r'\bname = "{plugin}"'  # the plugin's own pyproject.toml, in a folder of any name


def prepare_metadata_for_build_wheel(metadata_directory: str, config_settings: Any = None) -> str:
    """Write the metadata, with the folder of each plugin."""
    dist_info: str = build_meta.prepare_metadata_for_build_wheel(metadata_directory, config_settings)
    # A clone that pip has fetched from a URL is gone after the install.
    if not PIPS_OWN_FOLDER.search(PLUGINS.as_posix()):
        _point_to_folders(Path(metadata_directory, dist_info, "METADATA"))
    return dist_info


# An editable install has the same metadata.
prepare_metadata_for_build_editable = prepare_metadata_for_build_wheel


def build_wheel(wheel_directory: str, config_settings: Any = None, metadata_directory: Any = None) -> Any:  # noqa: ARG001
    """Build without the changed metadata."""
    return build_meta.build_wheel(wheel_directory, config_settings)


def build_editable(wheel_directory: str, config_settings: Any = None, metadata_directory: Any = None) -> Any:  # noqa: ARG001
    """Build without the changed metadata."""
    return build_meta.build_editable(wheel_directory, config_settings)


def _point_to_folders(metadata: Path) -> None:
    """Rewrite the metadata so that it requires each plugin from its folder in this clone, instead of by version.

    Skip a plugin for which pip's command line, its requirements files, or a project named there gives a source.
    pip refuses two sources of one package.
    """
    pip = Path("/proc", str(os.getppid()))  # pip starts this backend as its child
    request = _include_files(_read_lines(pip / "cmdline"), pip / "cwd")
    projects = "".join(_read_project(pip / "cwd" / path) for path in _find_paths(request))

    text = metadata.read_text("utf-8")
    for folder in PLUGINS.glob("rdzv_*"):
        plugin = folder.name.replace("_", "[-_]")
        names = {"plugin": plugin, "our_url": re.escape(folder.as_uri())}
        is_in_request = re.search(f"{WITH_URL}|{AS_FOLDER}|{AS_FILE}".format(**names), request)
        is_in_project = re.search(f"{WITH_URL}|{AS_PROJECT}".format(**names), projects)
        if not (is_in_request or is_in_project):
            text = re.sub(rf"(Requires-Dist: {plugin})==[^;]*", rf"\1 @ {folder.as_uri()} ", text)
    metadata.write_text(text, "utf-8")


def _include_files(request: str, folder: Path) -> str:
    """Append each file that follows ``-r`` or ``-c``."""
    for path in REQUIREMENTS_FILE.findall(request):
        file = folder / path
        request += _include_files(_read_lines(file), file.parent)
    return request


def _find_paths(request: str) -> Iterator[str]:
    """Yield what may be the folder of a project, as in ``-e ./trainer[dev]`` or ``trainer @ file:///trainer``.

    ``request`` has pip's arguments, one on each line, and its requirements files. Such a project may name its own
    source for a plugin.
    """
    for line in request.splitlines():
        requirement = re.sub(r"^(.*file://(localhost)?|-e|--editable)[=\s]*", "", line.strip())
        path = re.split(r"[\[;]", requirement)[0].strip()
        if path.startswith("--group"):
            yield "."  # pip reads the group from the project in its working directory
        elif path:
            yield unquote(path)


def _read_project(folder: Path) -> str:
    """Return the files that declare a project's dependencies."""
    text = "".join(_read_lines(folder / file) for file in ("pyproject.toml", "setup.cfg", "setup.py"))
    named_files = re.findall(r"[\w./-]+\.txt", text)
    return text + "".join(_read_lines(folder / file) for file in named_files)


def _read_lines(file: Path) -> str:
    """Return a file's text without comments; empty unless it is a regular file, because a pipe could block."""
    if not (os.path.isfile(file) and os.access(file, os.R_OK)):
        return ""
    text = file.read_text("utf-8-sig", "surrogateescape")
    text = text.replace("\0", "\n")  # /proc ends each word of a command with NUL
    return re.sub(r"(^|\s)#.*", "", text) + "\n"
