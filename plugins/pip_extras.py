"""The core's build backend: setuptools, except that pip finds the plugin of an extra in this folder.

Only the metadata from which pip chooses packages is changed. Wheels and source archives keep the plain requirements.
See docs/internals/decisions/0062-pip-finds-extras-in-a-clone.md.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

from setuptools import build_meta
from setuptools.build_meta import *  # noqa: F403 - the hooks that do not change

PLUGINS = Path(__file__).parent  # links stay unresolved: to pip, another spelling of a folder is another source

PIPS_OWN_FOLDER = re.compile(r"/pip-(install|req-build|wheel|download|lock)-\w{8}/")
REQUIREMENTS_FILE = re.compile(r"^\s*(?:-[qvU]*[rc]|--requirement|--constraint)[=\s]*(.*\S)", re.MULTILINE)
PROJECT_FOLDER = re.compile(r"^(?:.*file://|\s*-e|\s*--editable)?[=\s]*([^\[\s][^\[\n]*)", re.MULTILINE)
PROJECT_FILES = ("pyproject.toml", "setup.cfg", "setup.py", "requirements.txt")
SOURCES_OF_A_PLUGIN = (
    r"\b{name}\s*(\[.*?\])?\s*@",  # rdzv-redis @ URL
    r"(plugins/|egg=){name}\b",  # a path or a URL of its folder
    r"\b{name}-\d[^/\s]*\.(whl|tar\.gz)",  # a built file
    r'\bname = "{name}"',  # its pyproject.toml, in a folder of any name
)


def prepare_metadata_for_build_wheel(metadata_directory: str, config_settings: Any = None) -> str:
    """Write the metadata, with the folder of each plugin."""
    name: str = build_meta.prepare_metadata_for_build_wheel(metadata_directory, config_settings)
    # A clone that pip has fetched from a URL is gone after the install.
    if not PIPS_OWN_FOLDER.search(PLUGINS.as_posix()):
        _point_to_folders(Path(metadata_directory, name, "METADATA"))
    return name


prepare_metadata_for_build_editable = prepare_metadata_for_build_wheel


def build_wheel(wheel_directory: str, config_settings: Any = None, metadata_directory: Any = None) -> Any:  # noqa: ARG001
    """Build without the changed metadata."""
    return build_meta.build_wheel(wheel_directory, config_settings)


def build_editable(wheel_directory: str, config_settings: Any = None, metadata_directory: Any = None) -> Any:  # noqa: ARG001
    """Build without the changed metadata."""
    return build_meta.build_editable(wheel_directory, config_settings)


def _point_to_folders(metadata: Path) -> None:
    """Give each plugin its folder, unless the user names a source for it. pip refuses two sources of one package."""
    request = _read_request()
    text = metadata.read_text("utf-8")
    for folder in PLUGINS.glob("rdzv_*"):
        name = folder.name.replace("_", "[-_]")
        has_source = any(re.search(source.format(name=name), request) for source in SOURCES_OF_A_PLUGIN)
        if not has_source:
            text = re.sub(rf"(Requires-Dist: {name})==[^;]*", rf"\1 @ {folder.as_uri()} ", text)
    metadata.write_text(text, "utf-8")


def _read_request() -> str:
    """Return pip's command with a word on each line, its requirements files, and the projects that these name."""
    pip = Path("/proc", str(os.getppid()))
    command = _read(pip / "cmdline")
    command = re.sub("--group.*", ".", command)  # a group of the project in the working directory
    request = _include_files(command, pip / "cwd")

    for name in PROJECT_FOLDER.findall(request):
        project = pip / "cwd" / name.strip()
        is_our_clone = os.path.isfile(project / "plugins/pip_extras.py")  # its own files name each plugin
        if not is_our_clone:
            request += "".join(_read(project / file) for file in PROJECT_FILES)
    return request


def _include_files(text: str, folder: Path) -> str:
    """Append each file that follows ``-r`` or ``-c``."""
    for name in REQUIREMENTS_FILE.findall(text):
        file = folder / name
        text += _include_files(_read(file), file.parent)
    return text


def _read(file: Path) -> str:
    """Return the lines of a file, without comments. A pipe could block, so it counts as empty."""
    if not (os.path.isfile(file) and os.access(file, os.R_OK)):
        return ""
    text = file.read_text("utf-8-sig", "surrogateescape").replace("\0", "\n")
    return re.sub(r"(^|\s)#.*", "", text) + "\n"
