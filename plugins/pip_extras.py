"""The core's build backend: setuptools, except that pip finds the plugin of an extra in this folder.

Only the metadata from which pip chooses packages is changed. Wheels and source archives keep the plain requirements.
See docs/internals/decisions/0062-pip-finds-extras-in-a-clone.md.
"""

from __future__ import annotations

import os
import re
import site
import sys
from pathlib import Path
from typing import Any

from setuptools import build_meta
from setuptools.build_meta import *  # noqa: F403 - the hooks that do not change

PLUGINS = Path(__file__).resolve().parent


def prepare_metadata_for_build_wheel(metadata_directory: str, config_settings: Any = None) -> str:
    """Write the metadata, with the folder of each plugin."""
    name: str = build_meta.prepare_metadata_for_build_wheel(metadata_directory, config_settings)
    _point_to_folders(Path(metadata_directory, name, "METADATA"), _read_request())
    return name


def prepare_metadata_for_build_editable(metadata_directory: str, config_settings: Any = None) -> str:
    """The same, but an installed plugin stays. It may be editable, and pip would replace it with a copy."""
    name: str = build_meta.prepare_metadata_for_build_editable(metadata_directory, config_settings)
    sites = [*site.getsitepackages(), *([site.getusersitepackages()] if sys.prefix == sys.base_prefix else [])]
    installed = [path.name for folder in sites for path in Path(folder).glob("rdzv_*.dist-info")]
    _point_to_folders(Path(metadata_directory, name, "METADATA"), _read_request(), *installed)
    return name


def build_wheel(wheel_directory: str, config_settings: Any = None, metadata_directory: Any = None) -> Any:  # noqa: ARG001
    """Build without the changed metadata."""
    return build_meta.build_wheel(wheel_directory, config_settings)


def build_editable(wheel_directory: str, config_settings: Any = None, metadata_directory: Any = None) -> Any:  # noqa: ARG001
    """Build without the changed metadata."""
    return build_meta.build_editable(wheel_directory, config_settings)


def _point_to_folders(metadata: Path, request: str, *installed: str) -> None:
    if re.search(r"/pip-(install|req-build|wheel|download|lock)-\w{8}/", PLUGINS.as_posix()):
        return  # pip has fetched a URL, and will delete this folder
    if request and "[" not in request:
        return  # if another project asks for the extra, it also says where the plugin is
    text, others = metadata.read_text("utf-8"), "\n".join([request, *installed])
    for folder in (project.parent for project in PLUGINS.glob("rdzv_*/pyproject.toml")):
        name = folder.name.replace("_", "[-_]")
        if not re.search(rf"(?m)\b{name}(-[0-9][^/\n]*$|/?[\[@ &]|$)", others):  # pip refuses two sources of a package
            text = re.sub(rf"(?m)^(Requires-Dist: {name})==[^;]*", rf"\1 @ {folder.as_uri()} ", text)
    metadata.write_text(text, "utf-8")


def _read_request() -> str:
    """Return the words of pip's command and requirements files, each as a path on a line; nothing without /proc."""
    pip = Path("/proc", str(os.getppid()))
    try:
        words = [(pip / "cwd", word) for word in os.fsdecode((pip / "cmdline").read_bytes()).split("\0") if word]
        paths: set[Path] = set()
        for folder, word in words:
            path = Path(os.path.realpath(folder / re.sub(r"^(-[rce]|--[\w-]+=)(?=.)", "", word)))
            if path not in paths and path.suffix in (".txt", ".in") and os.path.isfile(path):
                words += [
                    (path.parent, one) for one in re.sub(r"(^|\s)#.*", "", os.fsdecode(path.read_bytes())).split()
                ]
            paths.add(path)
    except (OSError, ValueError):
        return ""
    return "\n".join(map(str, paths))
